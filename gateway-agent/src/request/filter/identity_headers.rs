//! Strips identity headers that a client has sent. These are the headers in which the `access`
//! filter tells backends who the client is.
//!
//! So that no client can forge them, they are stripped on every route that leads to the service,
//! including unauthenticated routes and routes that split or mirror traffic to the service.

use std::{collections::BTreeSet, rc::Rc};

use agent_core::admit::ranking::field;
use fleet_config::{Access, model::Fleet};
use fleet_rules::ids::ServiceName;
use http::{HeaderMap, HeaderName, header};

use crate::request::{field_lists::remove_connection_options, header_aliases::strip_aliases};

/// Returns the names of the headers in which the `access` filter tells the backends of `services`
/// who the client is.
pub(crate) fn of_services<'n, 'f>(
    services: impl Iterator<Item = &'n ServiceName>,
    fleet: &'f Fleet,
) -> BTreeSet<&'f str> {
    let names = services.flat_map(|name| fleet.service(name.as_str()).identity_headers());
    names.map(String::as_str).collect()
}

/// Returns whether clients send their credentials in the header `name`. Other headers that identify
/// the client to backends are stripped on arrival, but this one must stay until the `access` filter
/// has read it. That filter then replaces its value.
pub(crate) fn is_sent_by_clients(name: &str) -> bool {
    Access::is_client_credential(name)
}

#[derive(Debug)]
pub(super) struct IdentityHeaders(Vec<HeaderName>);

impl IdentityHeaders {
    pub(super) fn new(all: &BTreeSet<&str>) -> Option<Rc<Self>> {
        let names = all
            .iter()
            .filter(|name| !is_sent_by_clients(name))
            .filter_map(|name| field(name));
        (!all.is_empty()).then(|| Rc::new(Self(names.collect())))
    }

    /// Removes the headers that tell backends who the client is, so that clients cannot forge them.
    /// If the request has already `passed` an `access` filter, the headers set by that filter are
    /// kept.
    pub(super) fn remove_from(&self, headers: &mut HeaderMap, passed: Option<&Access>) {
        let is_verified = |name: &HeaderName| {
            passed.is_some_and(|access| access.identity_headers().any(|own| own == name.as_str()))
        };
        remove_connection_options(headers);
        strip_aliases(headers, self.0.iter());
        for name in self.0.iter().filter(|name| !is_verified(name)) {
            headers.remove(name);
        }
        // Remove the `Trailer` header, because some HTTP/1.1 backends merge trailers into the
        // headers, which would let a client forge a header. Such backends are sent only the
        // trailers that `Trailer` announces.
        headers.remove(header::TRAILER);
    }
}
