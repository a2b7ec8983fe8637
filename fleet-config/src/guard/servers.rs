//! Decides which backends may be the same server, so that an access rule of one also covers the others.
//!
//! Two backends share a server if they have an address in common: an endpoint, a Kubernetes Service or an SRV name.
//! They count as separate only if the file proves it, with two different `host_header` names or two different ports.

use std::collections::{BTreeMap, HashMap};

use crate::model::{Backend, Endpoint, Fleet, Service};

/// Most listeners of one address that a backend without a fixed host name is compared with. Above this number they all
/// count as one server, which bounds the work for each request.
const MAX_LISTENERS: usize = 64;

#[derive(Debug, PartialEq, Eq, Hash)]
enum Address<'f> {
    Endpoint { host: &'f str, port: u16 },
    Kubernetes { namespace: &'f str, name: &'f str },
    Srv(&'f str),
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
    /// `None` may be any virtual host: the client chooses the name, or the server's default host responds.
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

/// The servers of a fleet. Each has the number of the first service that uses it.
pub(super) struct Servers<'f>(HashMap<Address<'f>, BTreeMap<Listener<'f>, usize>>);

impl<'f> Servers<'f> {
    pub(super) fn new(fleet: &'f Fleet) -> Self {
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

    /// The servers that a backend's requests can reach.
    ///
    /// A backend takes the numbers of the more specific listeners that it may be, and not the reverse. Two named hosts
    /// therefore stay separate when a third service can reach both.
    pub(super) fn of(&self, service: &'f Service, backend: &'f Backend) -> Vec<usize> {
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
        .map(move |(address, port)| {
            (
                address,
                Listener {
                    host: host.clone(),
                    port,
                },
            )
        })
}

/// The Kubernetes Service behind an endpoint such as `payments.shop.svc.cluster.local`.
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
