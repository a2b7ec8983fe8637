//! Accepts a change of status codes that the author of a rollout has confirmed, such as a new
//! redirect. Such a change would otherwise be an incident for an hour.

use std::{iter, time::Duration};

use fleet_rules::{
    Timestamp,
    incident::{StatusChange, StatusMix},
    rollout::Effect,
};
use rampmeter_api::v1::Rollout;

use super::routes::Routes;
use crate::{decisions::rollouts::intent::Confirmations, state::journal::time};

/// The start of a change is known only to about this precision, because agents report late.
const PRECISION: Duration = Duration::from_mins(2);

impl Routes {
    /// Learns the usual status codes anew wherever all of the changes are intended.
    pub(super) fn accept(&mut self, is_intended: impl Fn(StatusChange) -> bool) {
        let routes = self.routes.values_mut().map(|route| &mut route.statuses);
        for mix in iter::once(&mut self.statuses).chain(routes) {
            if mix.changes().next().is_some() && mix.changes().all(&is_intended) {
                *mix = StatusMix::default();
            }
        }
    }
}

/// Returns whether a change began during a rollout whose confirmed effects explain its status code.
pub(super) fn confirms(
    rollout: &Rollout,
    service: &str,
    change: StatusChange,
    now: Timestamp,
) -> bool {
    let end = if rollout.is_open() {
        now
    } else {
        time(rollout.update_time)
    };
    let effect = match change.status {
        3 | 300..=399 => Effect::Redirect,
        4 | 401 | 403 => Effect::Deny,
        413 => Effect::TooLarge,
        _ => Effect::Respond,
    };
    (time(rollout.start_time) - PRECISION..=end + PRECISION).contains(&change.since)
        && Confirmations::parse(&rollout.confirmed, false).is_ok_and(|confirmed| {
            confirmed.cover(effect, service) || confirmed.cover(Effect::Respond, service)
        })
}
