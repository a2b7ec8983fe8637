//! Checks the servers that an owner's services share with other services.
//!
//! A guard protects paths of a server, whichever route leads there. At a shared server, a team's guard can therefore
//! reject the clients of another service, and a team's route can bypass the guard of another service. Conflicts are
//! computed for both files and only new ones are rejected, so the result does not depend on the order of the steps,
//! and an arrangement that an admin has applied stays usable.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
};

use breaker_core::ids::{BackendName, ServiceName};

use super::{Change, whose};
use crate::{
    guard::Guard,
    matcher::PathMatcher,
    model::{Backend, Fleet, Route, RouteEntry},
    paths,
};

/// A destination, without the details that may not distinguish two servers, such as the scheme.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Server<'f> {
    Address { host: &'f str, port: u16 },
    Kubernetes { namespace: &'f str, name: &'f str },
    Srv(&'f str),
}

impl fmt::Display for Server<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address { host, port } if host.contains(':') => write!(f, "[{host}]:{port}"),
            Self::Address { host, port } => write!(f, "{host}:{port}"),
            Self::Kubernetes { namespace, name } => {
                write!(f, "the Kubernetes Service {namespace}/{name}")
            }
            Self::Srv(name) => write!(f, "the SRV records {name}"),
        }
    }
}

fn servers(backend: &Backend) -> impl Iterator<Item = Server<'_>> {
    let addresses = backend.endpoints.iter().map(|endpoint| Server::Address {
        host: endpoint.host.trim_end_matches('.'),
        port: endpoint.port,
    });
    let kubernetes = backend.kubernetes.iter().map(|service| Server::Kubernetes {
        namespace: &service.namespace,
        name: &service.name,
    });
    let srv = backend
        .srv
        .iter()
        .map(|name| Server::Srv(name.trim_end_matches('.')));
    addresses.chain(kubernetes).chain(srv)
}

/// A route, as one backend sees it.
struct Inbound<'f> {
    entry: RouteEntry<'f>,
    guard: Option<Guard>,
    /// All paths that the backend gets through this route begin with this text, when folded.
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

    /// Whether this route's guard may protect paths that `other` reaches without passing the same checks.
    fn guards_against(&self, other: &Self) -> bool {
        (self.start.starts_with(&other.start) || other.start.starts_with(&self.start))
            && self
                .guard
                .as_ref()
                .is_some_and(|guard| !guard.is_part_of(other.guard.as_ref()))
    }
}

/// How the owners' services and another owner's backend interfere.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Conflict {
    /// They share a server, and one of them has a guard.
    Shared,
    /// The guard of the owners' route with this [`fingerprint`] covers paths that the other service uses.
    Blocks(String),
    /// The owners' route with this [`fingerprint`] reaches paths that the other service guards.
    Bypasses(String),
}

/// Everything that decides which requests a route sends to which paths of a backend.
fn fingerprint(fleet: &Fleet, route: &Route, backend: &Backend) -> String {
    let host = fleet
        .service(backend.name.service())
        .host_header_of(backend);
    let rewrites = [&route.prefix_rewrite, &route.path_rewrite, &backend.path];
    format!("{} {rewrites:?} {host}", route.key())
}

/// For each conflict with another owner's backend: the owners' service, and one of the shared servers.
type Conflicts<'f> = BTreeMap<(&'f BackendName, Conflict), (&'f str, Server<'f>)>;

impl Change<'_> {
    pub(super) fn shared_servers(&self) -> Vec<String> {
        let before = self.conflicts(self.live);
        let mut objections = BTreeMap::new();
        for (conflict, (name, server)) in self.conflicts(self.next) {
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
            };
            objections.entry((name, other_name)).or_insert_with(|| {
                let other = whose(other_name, other);
                format!("services.{name} shares {server} with {other}, and {why}: have an admin apply this change")
            });
        }
        objections.into_values().collect()
    }

    fn conflicts<'f>(&self, fleet: &'f Fleet) -> Conflicts<'f> {
        let is_own = |service: &str| self.owns(fleet.service(service));
        let (own_backends, other_backends): (Vec<_>, Vec<_>) = fleet
            .backends()
            .partition(|backend| is_own(backend.name.service()));
        let mut others_at = HashMap::<_, Vec<_>>::new();
        for backend in other_backends {
            for server in servers(backend) {
                others_at.entry(server).or_default().push(backend);
            }
        }
        // A split or mirror between different owners was applied by an admin, and is not checked here.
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
            let mut neighbours = BTreeMap::new();
            for server in servers(own) {
                for &other in others_at.get(&server).into_iter().flatten() {
                    neighbours.entry(&other.name).or_insert((other, server));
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

/// The conflicts between the routes to the owners' `backend` and the routes to another backend at the same server.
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
