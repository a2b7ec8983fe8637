//! Sources of a backend's endpoints besides the fleet file's list. Each yields whole lists; `fleet/discovery.rs`
//! decides which list is used. The addresses of names are looked up for any list.

pub(crate) mod kubernetes;
pub(crate) mod names;
pub(crate) mod srv;

use std::net::SocketAddr;

use fleet_config::{Endpoint, Scheme};

/// What a source has found out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Finding {
    /// The endpoints to send requests to, sorted; there may be none.
    Listed(Vec<Endpoint>),
    /// It answers, and has no list that can be used; with the reason.
    Unusable(String),
    /// It does not answer, which says nothing about the endpoints; with the reason.
    Unreachable(String),
}

impl Finding {
    fn of(scheme: Scheme, addresses: impl IntoIterator<Item = SocketAddr>) -> Self {
        let endpoints = addresses.into_iter().map(|address| Endpoint {
            scheme,
            host: address.ip().to_string(),
            port: address.port(),
        });
        let mut endpoints = Vec::from_iter(endpoints);
        endpoints.sort_unstable();
        endpoints.dedup();
        Self::Listed(endpoints)
    }
}
