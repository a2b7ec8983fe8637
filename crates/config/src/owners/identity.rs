//! Checks the identity headers that an owner's `access` sets, such as a user ID taken from a JWT.
//!
//! Once any service's `access` sets a header, agents no longer trust the value that a client sends
//! in it for routing. Suppose that route A matches on the header but does not verify it. A request
//! then first goes to route B, the one that it matches without the header, and reaches A only if
//! B's `access` sets the right value. B's owner can therefore see the requests meant for A, and
//! decide where they go.

use std::collections::{BTreeMap, BTreeSet};

use fleet_rules::ids::ServiceName;

use super::{Change, grant_key, takeover::overlap_without_headers, whose};
use crate::{
    access::Access,
    model::{Fleet, Route, RouteEntry, Service},
};

/// Returns the headers that a route matches on, but that the route's own `access` does not set.
fn unverified(route: &Route) -> impl Iterator<Item = &String> {
    let is_verified = |name: &String| {
        let mut checks = route.filters.access.iter();
        checks.any(|access| access.identity_headers().any(|own| own == name))
    };
    let matched = route.headers.iter().map(|(name, _)| name);
    matched.filter(move |name| !Access::is_client_credential(name) && !is_verified(name))
}

/// A map from each header to the services whose `access` sets it.
type Setters<'f> = BTreeMap<&'f String, Vec<(&'f ServiceName, &'f Service)>>;

fn setters(fleet: &Fleet) -> Setters<'_> {
    let mut setters = Setters::new();
    for (name, service) in &fleet.services {
        for header in service.identity_headers() {
            setters.entry(header).or_default().push((name, service));
        }
    }
    setters
}

impl Change<'_> {
    /// Rejects a team's change to how its services verify a header that another team's route
    /// matches on. If the team started to verify the header, or verified it on an additional route,
    /// it could see the requests meant for the other team's route. If it stopped verifying the
    /// header, clients could forge it.
    pub(super) fn foreign_identity_headers(&self) -> Vec<String> {
        let setters = [self.live, self.next].map(setters);
        let granted = BTreeSet::from_iter(self.grants().flat_map(|owner| &owner.identity_headers));
        let mut all = Vec::new();
        for other in self.live.routes().filter(|entry| !self.owns(entry.service)) {
            for header in unverified(other.route).filter(|name| !granted.contains(name)) {
                let [before, after] = setters
                    .each_ref()
                    .map(|all| all.get(header).map_or(&[][..], Vec::as_slice));
                all.extend(self.changed_verification(header, other, before, after));
            }
        }
        all
    }

    /// Returns the reason to reject a team's change if it affects how `header` is verified for
    /// `other`, a route of another team. `before` and `after` are the services that set `header` in
    /// the old and the new fleet file.
    fn changed_verification(
        &self,
        header: &str,
        other: RouteEntry<'_>,
        before: &[(&ServiceName, &Service)],
        after: &[(&ServiceName, &Service)],
    ) -> Option<String> {
        let [was, is] = [before, after].map(|setters| {
            let mut verifiers = BTreeMap::new();
            for &(name, service) in setters.iter().filter(|(_, service)| self.owns(service)) {
                let routes = service.routes.iter();
                let overlapping =
                    routes.filter(|route| overlap_without_headers(route, other.route));
                verifiers.extend(overlapping.map(|route| (route.key(), (name, service))));
            }
            verifiers
        });
        let added = is.iter().find(|(key, _)| !was.contains_key(key));
        let first = after.first().filter(|_| before.is_empty());
        let ((name, service), verb) = match added.map(|(_, setter)| setter).or(first) {
            Some(setter) => (setter, "sets"),
            None if is.is_empty() => (was.values().next()?, "no longer verifies"),
            None => return None,
        };
        Some(format!(
            "services.{name} {verb} the header {header}, which a route of {} matches: have an admin list the header under {}",
            whose(other.name, other.service),
            grant_key(service, "identity_headers")
        ))
    }
}
