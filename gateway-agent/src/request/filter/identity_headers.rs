//! Removes the fields in which `access` tells backends who calls. It runs on every route of the service, also on
//! open ones and on those that split or mirror to it, so that no client can write them.

use std::{collections::BTreeSet, rc::Rc};

use breaker_core::ids::ServiceName;
use fleet_client::admit::ranking::field;
use fleet_config::{Access, model::Fleet};
use http::{HeaderMap, HeaderName, header};

use crate::request::{field_lists::remove_connection_options, header_aliases::strip_aliases};

/// The fields that `access` sets at any of these services.
pub(crate) fn of_services<'n, 'f>(
    services: impl Iterator<Item = &'n ServiceName>,
    fleet: &'f Fleet,
) -> BTreeSet<&'f str> {
    let names = services.flat_map(|name| fleet.service(name.as_str()).identity_headers());
    names.map(String::as_str).collect()
}

/// Clients send their credentials in these; `access` replaces them once it has read them.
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

    /// The fields of the checks that the request has `passed` stay.
    pub(super) fn remove_from(&self, headers: &mut HeaderMap, passed: Option<&Access>) {
        let is_verified = |name: &HeaderName| {
            passed.is_some_and(|access| access.identity_headers().any(|own| own == name.as_str()))
        };
        remove_connection_options(headers);
        strip_aliases(headers, self.0.iter());
        for name in self.0.iter().filter(|name| !is_verified(name)) {
            headers.remove(name);
        }
        // Only announced trailers reach HTTP/1.1 backends, some of which merge them into the header.
        headers.remove(header::TRAILER);
    }
}
