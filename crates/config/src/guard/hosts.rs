//! Works out which `Host` names a route's backends receive.
//!
//! The `host_header` setting replaces the `Host` that the client sent. Two routes for different
//! `hosts` can therefore reach the same virtual host, so an access rule on one route must also
//! apply to requests through the other.

use super::servers::without_final_dot;
use crate::{
    model::{Fleet, HostPattern, RouteEntry},
    naming::HostHeader,
};

#[derive(Debug)]
pub(crate) struct BackendHosts {
    /// The host names, without ports, that `host_header` sends to backends in place of the client's
    /// `Host`.
    fixed: Vec<String>,
    /// Whether any of the route's backends receives the client's `Host` unchanged.
    keeps_client_host: bool,
    /// The patterns in the route's `hosts` setting, which say which `Host` values from clients the
    /// route matches.
    patterns: Vec<HostPattern>,
    /// An example of a host name that the route matches.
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

    /// Returns whether `host_header` can make this route and the route `other` send the same `Host`
    /// to their backends. `client_host` is the host that the client requested through this route.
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
