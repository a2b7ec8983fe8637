//! The host names under which a route's requests reach its backends.
//!
//! `host_header` replaces the client's host. Routes for different `hosts` can therefore reach the same virtual host, and
//! an access rule of one of them must also cover the other.

use super::servers::without_final_dot;
use crate::{
    model::{Fleet, HostPattern, RouteEntry},
    naming::HostHeader,
};

#[derive(Debug)]
pub(crate) struct BackendHosts {
    /// The names that replace the client's host, without ports.
    fixed: Vec<String>,
    /// Whether any backend receives the client's host.
    keeps_client_host: bool,
    /// The route's `hosts`.
    patterns: Vec<HostPattern>,
    /// A host that the route matches.
    pub(crate) example: String,
}

impl BackendHosts {
    pub(crate) fn new(entry: RouteEntry<'_>, fleet: &Fleet) -> Self {
        let mut fixed = Vec::new();
        let mut keeps_client_host = false;
        for service in entry.services().filter_map(|name| fleet.services.get(name)) {
            for backend in service.backends.values() {
                let owned = |name: &str| without_final_dot(name).to_owned();
                match service.host_header_of(backend) {
                    HostHeader::Client => keeps_client_host = true,
                    HostHeader::Endpoint => fixed.extend(
                        backend
                            .endpoints
                            .iter()
                            .map(|endpoint| owned(&endpoint.host)),
                    ),
                    named @ HostHeader::Name(_) => fixed.extend(named.name().map(owned)),
                }
            }
        }
        fixed.sort_unstable();
        fixed.dedup();
        Self {
            fixed,
            keeps_client_host,
            patterns: entry.route.hosts.clone(),
            example: HostPattern::example(entry.route.hosts.first()),
        }
    }

    /// Returns whether `host_header` makes this route's request for `client_host` arrive under a
    /// name of `other`.
    pub(crate) fn meets(&self, client_host: &str, other: &Self) -> bool {
        let is_fixed = |name: &str| other.fixed.iter().any(|fixed| fixed == name);
        let is_matched = |name: &str| {
            other.keeps_client_host && other.patterns.iter().any(|pattern| pattern.matches(name))
        };
        (self.keeps_client_host && is_fixed(client_host))
            || self
                .fixed
                .iter()
                .any(|name| is_fixed(name) || is_matched(name))
    }
}
