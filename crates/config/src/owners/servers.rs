//! Checks the servers that an owner's services share with other services.
//!
//! An access rule protects paths on a server, whichever route leads there. On a shared server, one
//! team's access rule can therefore block another service's clients, and one team's route can
//! bypass another service's access rule.
//!
//! Such conflicts are computed for both the old and the new fleet file, and a change is rejected
//! only if it adds one. The result therefore does not depend on the order of the changes, and a
//! conflict that an admin has accepted does not block the team's later changes.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use fleet_rules::ids::{BackendName, ServiceName};

use super::{Change, whose};
use crate::{
    guard::{
        Guard,
        servers::{Address, Servers, addresses, checked_addresses},
    },
    matcher::PathMatcher,
    model::{Backend, Fleet, Route, RouteEntry},
    paths,
};

/// A route that sends requests to one particular backend.
struct Inbound<'f> {
    entry: RouteEntry<'f>,
    guard: Option<Guard>,
    /// The prefix of all paths that the backend receives through this route, in the canonical form
    /// of `paths::fold`.
    start: String,
}

impl<'f> Inbound<'f> {
    fn new(entry: RouteEntry<'f>, backend: &Backend) -> Self {
        let route = entry.route;
        let start = match route
            .path_rewrite
            .as_ref()
            .or(route.prefix_rewrite.as_ref())
        {
            Some(rewritten) => paths::fold(rewritten.split('$').next().unwrap_or_default()),
            None => PathMatcher::loose(&route.path).start().to_owned(),
        };
        let base = backend.path.as_deref().map(paths::fold).unwrap_or_default();
        Self {
            entry,
            guard: Guard::of(route),
            start: base + start.trim_end_matches('/'),
        }
    }

    /// Returns whether the route `other` may reach paths that this route's access rule protects,
    /// without having the same checks.
    fn guards_against(&self, other: &Self) -> bool {
        (self.start.starts_with(&other.start) || other.start.starts_with(&self.start))
            && self
                .guard
                .as_ref()
                .is_some_and(|guard| !guard.is_part_of(other.guard.as_ref()))
    }
}

/// A way in which a service of the team that makes a change interferes with another team's backend
/// on the same server.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Conflict {
    /// The team's backend shares a server with the other team's backend, and a route to either
    /// backend has an access rule.
    Shared,
    /// One of the team's routes, identified by this [`fingerprint`], has an access rule that covers
    /// paths used by the other team's service.
    Blocks(String),
    /// One of the team's routes, identified by this [`fingerprint`], reaches paths that the other
    /// team's service protects with an access rule.
    Bypasses(String),
    /// The team's health checks or role checks go to this address, at which the other team's service
    /// has an access rule.
    Checks(String),
}

/// Returns a string that identifies a route when the old and the new fleet file are compared. It
/// contains every setting that determines which requests the route sends to which paths of
/// `backend`.
fn fingerprint(fleet: &Fleet, route: &Route, backend: &Backend) -> String {
    let host = fleet
        .service(backend.name.service())
        .host_header_of(backend);
    let rewrites = [&route.prefix_rewrite, &route.path_rewrite, &backend.path];
    format!("{} {rewrites:?} {host}", route.key())
}

/// The access rule conflicts between a team's services and other teams' backends on shared servers.
/// Each key is the other team's backend and the kind of conflict. Each value is the service that
/// causes the conflict, and an address that it shares with that backend.
type Conflicts<'f> = BTreeMap<(&'f BackendName, Conflict), (&'f str, Address<'f>)>;

impl Change<'_> {
    pub(super) fn shared_servers(&self) -> Vec<String> {
        let after = self.conflicts(self.next);
        if after.is_empty() {
            return Vec::new();
        }
        let before = self.conflicts(self.live);
        let mut objections = BTreeMap::new();
        for (conflict, (name, server)) in after {
            if before.contains_key(&conflict) {
                continue;
            }
            let (backend, kind) = conflict;
            let Some((other_name, other)) = self.next.services.get_key_value(backend.service())
            else {
                continue;
            };
            let why = match kind {
                Conflict::Shared => "one of them restricts access",
                Conflict::Blocks(_) => "restricts paths that the other service may use",
                Conflict::Bypasses(_) => "may reach paths that the other service restricts",
                Conflict::Checks(_) => "its checks would bypass that service's access rules",
            };
            objections.entry((name, other_name)).or_insert_with(|| {
                let other = whose(other_name, other);
                format!("services.{name} shares {server} with {other}, and {why}: have an admin apply this change")
            });
        }
        objections.into_values().collect()
    }

    fn conflicts<'f>(&self, fleet: &'f Fleet) -> Conflicts<'f> {
        if fleet.routes().all(|entry| Guard::of(entry.route).is_none()) {
            return Conflicts::new();
        }
        let is_own = |service: &str| self.owns(fleet.service(service));
        let (own_backends, other_backends): (Vec<_>, Vec<_>) = fleet
            .backends()
            .partition(|backend| is_own(backend.name.service()));
        let mut others_at = HashMap::<_, Vec<_>>::new();
        // Access rules treat all addresses of one service as one server. Two backends with no
        // address in common therefore still count as the same server if a third service uses an
        // address of each.
        let servers = Servers::new(fleet);
        let numbers =
            |backend: &'f Backend| servers.of(fleet.service(backend.name.service()), backend);
        let mut others_by_number = HashMap::<_, Vec<_>>::new();
        for backend in other_backends {
            for server in addresses(backend) {
                others_at.entry(server).or_default().push(backend);
            }
            for number in BTreeSet::from_iter(numbers(backend)) {
                others_by_number.entry(number).or_default().push(backend);
            }
        }
        // Ignore splits and mirrors from one owner's route to another owner's service, because only
        // an admin can have set them up.
        let mut routes_to = HashMap::<_, Vec<_>>::new();
        for entry in fleet.routes() {
            let targets = entry.services().map(ServiceName::as_str);
            for target in targets.filter(|target| is_own(target) == self.owns(entry.service)) {
                routes_to.entry(target).or_default().push(entry);
            }
        }
        let inbound = |backend: &'f Backend| {
            let routes = routes_to.get(backend.name.service()).into_iter().flatten();
            Vec::from_iter(routes.map(|entry| Inbound::new(*entry, backend)))
        };

        let mut conflicts = Conflicts::new();
        for own in own_backends {
            for server in checked_addresses(fleet.service(own.name.service()), own) {
                for &other in others_at.get(&server).into_iter().flatten() {
                    if inbound(other).iter().any(|route| route.guard.is_some()) {
                        let kind = Conflict::Checks(server.to_string());
                        conflicts.insert((&other.name, kind), (own.name.service(), server));
                    }
                }
            }
            let mut neighbours = BTreeMap::new();
            for server in addresses(own) {
                for &other in others_at.get(&server).into_iter().flatten() {
                    neighbours.entry(&other.name).or_insert((other, server));
                }
            }
            for number in BTreeSet::from_iter(numbers(own)) {
                for &other in others_by_number.get(&number).into_iter().flatten() {
                    if let Some(server) = addresses(other).next() {
                        neighbours.entry(&other.name).or_insert((other, server));
                    }
                }
            }
            if neighbours.is_empty() {
                continue;
            }
            let own_routes = inbound(own);
            for (other, server) in neighbours.into_values() {
                for kind in between(fleet, own, &own_routes, &inbound(other)) {
                    conflicts.insert((&other.name, kind), (own.name.service(), server));
                }
            }
        }
        conflicts
    }
}

/// Returns the access rule conflicts between two backends on the same server. `own` has the routes
/// to `backend`, which belongs to the team making the change, and `others` has the routes to
/// another team's backend.
fn between(
    fleet: &Fleet,
    backend: &Backend,
    own: &[Inbound<'_>],
    others: &[Inbound<'_>],
) -> Vec<Conflict> {
    if own.iter().chain(others).all(|route| route.guard.is_none()) {
        return Vec::new();
    }
    let mut conflicts = vec![Conflict::Shared];
    for route in own {
        let fingerprint = || fingerprint(fleet, route.entry.route, backend);
        if others.iter().any(|other| route.guards_against(other)) {
            conflicts.push(Conflict::Blocks(fingerprint()));
        }
        if others.iter().any(|other| other.guards_against(route)) {
            conflicts.push(Conflict::Bypasses(fingerprint()));
        }
    }
    conflicts
}
