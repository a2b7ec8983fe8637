//! Decides which backends may be the same server, so that an access rule for one backend also
//! covers every backend on that server.
//!
//! Two backends share a server if they have an address in common: an endpoint, a Kubernetes Service
//! or an SRV name. Despite a common address, they count as separate servers if the fleet file gives
//! them different `host_header` names or different ports.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
};

use crate::model::{Backend, Endpoint, Fleet, Service};

/// The maximum number of listeners (pairs of virtual host and port) at one address that count as
/// separate servers for access rules. If an address has more listeners, and a backend without a
/// fixed `Host` could reach any of them, they all count as one server. This bounds the work for
/// each request.
const MAX_LISTENERS: usize = 64;

/// An address that identifies a backend's server. It omits details such as the scheme, because
/// backends that differ only in those may still be the same server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Address<'f> {
    Endpoint { host: &'f str, port: u16 },
    Kubernetes { namespace: &'f str, name: &'f str },
    Srv(&'f str),
}

impl fmt::Display for Address<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Endpoint { host, port } if host.contains(':') => write!(f, "[{host}]:{port}"),
            Self::Endpoint { host, port } => write!(f, "{host}:{port}"),
            Self::Kubernetes { namespace, name } => {
                write!(f, "the Kubernetes Service {namespace}/{name}")
            }
            Self::Srv(name) => write!(f, "the SRV records {name}"),
        }
    }
}

/// A port of a Kubernetes Service, as the fleet file refers to it: by name, by the pods' port
/// number or by the Service's port number. References of different kinds may mean the same port,
/// which only the cluster knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Port<'f> {
    Any,
    Name(&'f str),
    OfPods(u16),
    OfService(u16),
}

/// One virtual host and port at a backend address, used to tell apart servers that share the
/// address. A listener without a fixed host or port sorts before more specific ones.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Listener<'f> {
    /// The virtual host's name, or `None` if the backend has no fixed `Host` header. Such a backend
    /// can reach any virtual host, because the client chooses the name or the server's default host
    /// responds.
    host: Option<String>,
    port: Port<'f>,
}

impl Listener<'_> {
    fn may_be(&self, other: &Self) -> bool {
        let are_comparable =
            std::mem::discriminant(&self.port) == std::mem::discriminant(&other.port);
        let hosts = self.host.as_ref().zip(other.host.as_ref());
        (self.port == other.port || !are_comparable)
            && hosts.is_none_or(|(own, other)| own == other)
    }
}

/// Maps each backend address and listener (virtual host and port) to the ID of the server behind
/// it. A server's ID is the index, in name order, of the first service that uses the server.
pub(crate) struct Servers<'f>(HashMap<Address<'f>, BTreeMap<Listener<'f>, usize>>);

impl<'f> Servers<'f> {
    pub(crate) fn new(fleet: &'f Fleet) -> Self {
        let mut all = HashMap::<_, BTreeMap<_, _>>::new();
        for (number, service) in fleet.services.values().enumerate() {
            for backend in service.backends.values() {
                for (address, listener) in listeners(service, backend) {
                    all.entry(address)
                        .or_default()
                        .entry(listener)
                        .or_insert(number);
                }
            }
        }
        for listeners in all.values_mut().filter(|all| all.len() > MAX_LISTENERS) {
            if let Some((Listener { host: None, .. }, &first)) = listeners.first_key_value() {
                listeners.values_mut().for_each(|number| *number = first);
            }
        }
        Self(all)
    }

    /// Returns the IDs of the servers that a backend's requests can reach.
    ///
    /// A backend without a fixed `Host` or port can reach every virtual host or port at its
    /// address, so all of their IDs are returned. That does not merge those servers. For example,
    /// backends with the hosts `a.example` and `b.example` stay separate servers even if a third
    /// backend can reach both.
    pub(crate) fn of(&self, service: &'f Service, backend: &'f Backend) -> Vec<usize> {
        let mut servers = Vec::new();
        for (address, own) in listeners(service, backend) {
            let later = self
                .0
                .get(&address)
                .into_iter()
                .flat_map(|all| all.range(&own..));
            let candidates =
                later.take_while(|(other, _)| own.host.is_none() || own.host == other.host);
            let same = candidates
                .take(MAX_LISTENERS)
                .filter(|(other, _)| own.may_be(other));
            servers.extend(same.map(|(_, number)| *number));
        }
        servers
    }
}

fn listeners<'f>(
    service: &Service,
    backend: &'f Backend,
) -> impl Iterator<Item = (Address<'f>, Listener<'f>)> + use<'f> {
    let host = service
        .host_header_of(backend)
        .name()
        .map(|name| without_final_dot(name).to_owned());
    addresses_with_ports(backend).map(move |(address, port)| {
        let host = host.clone();
        (address, Listener { host, port })
    })
}

/// Returns the addresses that are compared to decide whether two backends share a server. Access
/// rules and the permission checks on a team's change both use this list, so that they agree.
pub(crate) fn addresses(backend: &Backend) -> impl Iterator<Item = Address<'_>> {
    addresses_with_ports(backend).map(|(address, _)| address)
}

/// Returns the addresses that a backend's health checks and role checks reach in place of its
/// endpoints.
pub(crate) fn checked_addresses<'f>(service: &Service, backend: &'f Backend) -> Vec<Address<'f>> {
    let address = |endpoint: &'f Endpoint, port| Address::Endpoint {
        host: host_of(endpoint),
        port,
    };
    let of_role = &backend.role_check_endpoints;
    let mut all = Vec::from_iter(of_role.iter().map(|one| address(one, one.port)));
    all.extend(
        of_role
            .iter()
            .filter_map(|one| Some(service_by_dns_name(one)?.0)),
    );
    let role_check = service.role_check.iter().filter(|_| of_role.is_empty());
    let checks = service.health_check.iter().chain(role_check);
    for port in checks.filter_map(|check| check.port) {
        all.extend(backend.endpoints.iter().map(|one| address(one, port)));
    }
    all
}

/// Returns an endpoint's host, with one spelling for the agent's own machine.
fn host_of(endpoint: &Endpoint) -> &str {
    match without_final_dot(&endpoint.host) {
        "localhost" | "::1" => "127.0.0.1",
        host => host,
    }
}

fn addresses_with_ports(backend: &Backend) -> impl Iterator<Item = (Address<'_>, Port<'_>)> {
    let endpoints = backend.endpoints.iter().map(|endpoint| {
        let address = Address::Endpoint {
            host: host_of(endpoint),
            port: endpoint.port,
        };
        (address, Port::Any)
    });
    let kubernetes = backend.kubernetes.iter().map(|found| {
        let port = found.port.as_deref().map_or(Port::Any, |port| {
            port.parse().map_or(Port::Name(port), Port::OfPods)
        });
        (
            Address::Kubernetes {
                namespace: &found.namespace,
                name: &found.name,
            },
            port,
        )
    });
    let srv = backend
        .srv
        .iter()
        .map(|name| (Address::Srv(without_final_dot(name)), Port::Any));
    endpoints
        .chain(backend.endpoints.iter().filter_map(service_by_dns_name))
        .chain(kubernetes)
        .chain(srv)
}

/// Returns the Kubernetes Service behind an endpoint such as `payments.shop.svc.cluster.local`.
fn service_by_dns_name(endpoint: &Endpoint) -> Option<(Address<'_>, Port<'_>)> {
    let mut labels = endpoint.host.split('.');
    let name = labels.next()?;
    let namespace = labels.next()?;
    (labels.next()? == "svc").then_some((
        Address::Kubernetes { namespace, name },
        Port::OfService(endpoint.port),
    ))
}

pub(super) fn without_final_dot(name: &str) -> &str {
    name.trim_end_matches('.')
}
