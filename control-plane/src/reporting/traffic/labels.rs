//! Chooses the value of the `route` label in the metrics.
//!
//! More people can read the metrics than the fleet file, and any condition of a route may be a
//! secret, such as the path of a webhook. A route without a `name` therefore gets an ID: a hash of
//! its conditions, which does not change when other routes do.
//!
//! The hash is keyed with the fleet's ID, so that a reader cannot use it to confirm a guess. That ID
//! is random, all replicas share it, and agents restore it after a loss of data.

use fleet_config::model::Route;
use ring::hmac;

use crate::state::StateContext;

/// The length of an ID in bytes. Two of a service's 1,000 routes then have the same ID in about one
/// of 500 million fleets.
const ID_BYTES: usize = 6;

/// Labels the routes of one fleet.
pub(super) struct Labeller(Option<hmac::Key>);

impl Labeller {
    pub(super) fn new(ctx: &StateContext) -> Self {
        let identity = ctx.fleet_identity.borrow().clone();
        Self(identity.map(|of| hmac::Key::new(hmac::HMAC_SHA256, of.fleet.as_bytes())))
    }

    /// Returns a route's label, or `None` if it needs an ID and the fleet has no ID yet. A valid name
    /// has no space or colon, so it differs from every other kind of label.
    pub(super) fn label(&self, service: &str, route: &Route) -> Option<String> {
        if let Some(name) = &route.name {
            return Some(name.clone());
        }
        if route.matches_everything() {
            return Some(route.conditions());
        }
        // The service is included, so that a team cannot test a guess with a route of its own.
        let text = format!("route label {service} {}", route.key());
        let hash = hmac::sign(self.0.as_ref()?, text.as_bytes());
        let bytes = hash.as_ref().iter().take(ID_BYTES);
        Some(bytes.fold("id:".to_owned(), |id, byte| format!("{id}{byte:02x}")))
    }
}
