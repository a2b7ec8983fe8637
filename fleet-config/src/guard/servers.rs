//! Decides which backends may be the same server, so that an access rule of one also covers the others.
//!
//! Two backends share a server if they have an address in common: an endpoint, a Kubernetes Service or an SRV name.
//! They count as separate only if the file proves it, with two different `host_header` names or two different ports.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
};

use crate::model::{Backend, Endpoint, Fleet, Service};

/// The maximum number of listeners of one address that a backend without a fixed host name is
/// compared with. Above this number they all count as one server, which bounds the work for each
/// request.
const MAX_LISTENERS: usize = 64;

/// An address of a backend, without details that may not distinguish two servers, such as the
/// scheme.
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

/// How the file names a port of a Kubernetes Service. Only the cluster knows whether two ways name the same port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Port<'f> {
    Any,
    Name(&'f str),
    OfPods(u16),
    OfService(u16),
}

/// One virtual host and port at an address. Less specific listeners sort first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Listener<'f> {
    /// The virtual host's name. `None` may be any virtual host: the client chooses the name, or the
    /// server's default host responds.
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

/// The servers of a fleet. Each server is identified by the number of the first service that uses
/// it.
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

    /// Returns the servers that a backend's requests can reach.
    ///
    /// A backend takes the numbers of the more specific listeners that it may be, and not the
    /// reverse. Two named hosts therefore stay separate when a third service can reach both.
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

/// Returns every address under which a backend may share a server with another backend. The checks
/// of an owner's change use this list too, so that they see the same addresses as the access rules.
pub(crate) fn addresses(backend: &Backend) -> impl Iterator<Item = Address<'_>> {
    addresses_with_ports(backend).map(|(address, _)| address)
}

fn addresses_with_ports(backend: &Backend) -> impl Iterator<Item = (Address<'_>, Port<'_>)> {
    let endpoints = backend.endpoints.iter().map(|endpoint| {
        let address = Address::Endpoint {
            host: without_final_dot(&endpoint.host),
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
