//! Strips client-supplied copies of the identity headers, which `access` uses to tell backends who
//! the client is.
//!
//! The filter runs on every route of the service, including unauthenticated routes and routes that
//! split or mirror to it, so that no client can forge these headers.

use std::{collections::BTreeSet, rc::Rc};

use breaker_core::ids::ServiceName;
use fleet_client::admit::ranking::field;
use fleet_config::{Access, model::Fleet};
use http::{HeaderMap, HeaderName, header};

use crate::request::{field_lists::remove_connection_options, header_aliases::strip_aliases};

/// Returns the names of the identity headers that `access` sets for any of `services`.
pub(crate) fn of_services<'n, 'f>(
    services: impl Iterator<Item = &'n ServiceName>,
    fleet: &'f Fleet,
) -> BTreeSet<&'f str> {
    let names = services.flat_map(|name| fleet.service(name.as_str()).identity_headers());
    names.map(String::as_str).collect()
}

/// Returns whether clients send their credentials in the header `name`. Unlike other identity
/// headers, such a header must not be stripped on arrival, because the `access` filter has to read
/// it first. The filter then replaces it.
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

    /// Removes the identity headers from a request, except those set by the `access` checks that it
    /// has already `passed`.
    pub(super) fn remove_from(&self, headers: &mut HeaderMap, passed: Option<&Access>) {
        let is_verified = |name: &HeaderName| {
            passed.is_some_and(|access| access.identity_headers().any(|own| own == name.as_str()))
        };
        remove_connection_options(headers);
        strip_aliases(headers, self.0.iter());
        for name in self.0.iter().filter(|name| !is_verified(name)) {
            headers.remove(name);
        }
        // Some HTTP/1.1 backends merge trailers into the headers. Removing `Trailer` prevents that,
        // because only announced trailers are forwarded to them.
        headers.remove(header::TRAILER);
    }
}
