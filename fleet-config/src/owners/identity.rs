//! Checks the headers that an owner's `access` sets.
//!
//! Once any service's `access` sets a header, agents no longer trust a client's value of that header for routing. A
//! route that matches the header without verifying it then gets its requests through the route that they would match
//! without the header. The service of that second route sees the requests, and decides where they go.

use std::collections::{BTreeMap, BTreeSet};

use breaker_core::ids::ServiceName;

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
    /// Rejects a change to whether, or through which of the owners' routes, another owner's route gets a verified
    /// header. Ending the verification counts too, because clients could then send the header themselves.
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

    /// Returns the reason to reject the change if it affects how `header` is verified for the route
    /// `other`. `before` and `after` are the services that set `header`.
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
