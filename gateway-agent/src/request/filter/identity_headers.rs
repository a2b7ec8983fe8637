//! Removes the fields in which `access` tells backends who calls. It runs on every route of the service, also on
//! open ones, so that no client can write them.

use std::rc::Rc;

use fleet_client::admit::ranking::field;
use fleet_config::ServiceOptions;
use http::{HeaderMap, HeaderName, header};

use crate::request::{field_lists::remove_connection_options, header_aliases::strip_aliases};

#[derive(Debug)]
pub(super) struct IdentityHeaders(Vec<HeaderName>);

impl IdentityHeaders {
    pub(super) fn new(service: &ServiceOptions) -> Option<Rc<Self>> {
        let all = service.identity_headers();
        let names = all.iter().filter_map(|name| field(name));
        // Clients send their credentials in these; `access` replaces them once it has read them.
        let names = names.filter(|name| ![header::AUTHORIZATION, header::COOKIE].contains(name));
        (!all.is_empty()).then(|| Rc::new(Self(names.collect())))
    }

    pub(super) fn remove_from(&self, headers: &mut HeaderMap) {
        remove_connection_options(headers);
        strip_aliases(headers, self.0.iter());
        for name in &self.0 {
            headers.remove(name);
        }
        // Only announced trailers reach HTTP/1.1 backends, some of which merge them into the header.
        headers.remove(header::TRAILER);
    }
}
