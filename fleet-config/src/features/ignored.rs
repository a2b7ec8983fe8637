//! Lists the keys that older agents ignore while they still serve the service.

#[cfg(test)]
mod tests;

use breaker_core::moves::Interchangeable;

use self::Since::{During, Level};
use super::{EDGE_LEVEL, LEVEL, lacks, level_of};
use crate::{
    Kind, Repeatable,
    model::{Route, SameSite, Service},
};

/// The feature level from which agents apply a key.
#[derive(Debug, Clone, Copy)]
enum Since {
    /// All agents at this level apply the key.
    Level(usize),
    /// Several releases share this level, and only the later ones apply the key.
    During(usize),
}

/// A key's path below a service, its feature level, and a test of whether a service uses it.
type Key = (&'static str, Since, fn(&Service) -> bool);

/// The keys that both gateways and the tower layer apply.
#[rustfmt::skip]
const OF_ALL: &[Key] = &[
    ("breaker.failure_statuses", During(6), |s| !s.failure_statuses.is_empty()),
    ("breaker.latency_target", Level(1), |s| s.breaker.latency_target.is_some()),
    ("failover.interchangeable", Level(7), |s| s.interchangeable == Interchangeable::Never),
    ("limits.endpoint_concurrency", During(6), |s| s.endpoint_concurrency.is_some()),
    ("limits.fleet_concurrency", Level(2), |s| s.fleet_concurrency.is_some()),
    ("load_report", Level(2), |s| s.load_report.is_some()),
    ("priority.trusted_callers", Level(7), |s| !s.trusted_callers.is_empty()),
];

/// The keys that only gateways apply.
#[rustfmt::skip]
const OF_GATEWAYS: &[Key] = &[
    ("affinity_same_site", During(6), |s| s.affinity_same_site != SameSite::default()),
    ("backends.NAME.kubernetes", Level(EDGE_LEVEL), |s| s.backends.values().any(|b| b.kubernetes.is_some())),
    ("backends.NAME.srv", Level(EDGE_LEVEL), |s| s.backends.values().any(|b| b.srv.is_some())),
    ("fallback.harmless_headers", During(6), |s| !s.harmless_headers.is_empty()),
    ("gzip", Level(EDGE_LEVEL), |s| s.all_filters().any(|f| f.gzip)),
    ("health_check.port", Level(9), |s| s.health_check.as_ref().is_some_and(|c| c.port.is_some())),
    ("request_id", Level(EDGE_LEVEL), |s| s.all_filters().any(|f| f.request_id)),
    ("response_headers", Level(EDGE_LEVEL), |s| s.all_filters().any(|f| !f.response_headers.is_empty())),
    ("retry.statuses", Level(EDGE_LEVEL), |s| !s.retry_statuses.is_empty()),
    ("routes[].long_poll", Level(7), |s| any_route(s, |r| r.long_poll.is_some())),
    ("routes[].mirror", Level(EDGE_LEVEL), |s| any_route(s, |r| !r.mirror.is_empty())),
    // Older agents copy writes regardless, so the default is the value that they ignore.
    ("routes[].mirror_writes", Level(9), |s| any_route(s, |r| !r.mirror.is_empty() && !r.mirror_writes)),
    ("routes[].repeatable", Level(5), |s| any_route(s, |r| r.repeatable != Repeatable::default())),
    ("routes[].split", Level(EDGE_LEVEL), |s| any_route(s, |r| !r.split.is_empty())),
    ("routes[].timeouts", Level(EDGE_LEVEL), |s| any_route(s, |r| r.timeouts.is_some())),
    ("routes[].timeouts.first_byte", During(6), |s| any_route(s, |r| r.first_byte.is_some())),
    ("timeouts.drain", Level(EDGE_LEVEL), |s| s.drain.is_some()),
    ("timeouts.wait_for_endpoint", Level(1), |s| s.wait_for_endpoint.is_some()),
];

fn any_route(service: &Service, test: fn(&Route) -> bool) -> bool {
    service.routes.iter().any(test)
}

/// A key that a service uses, but that an agent is too old to apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct IgnoredKey {
    /// The key's path below the service, such as `limits.endpoint_concurrency`.
    pub name: &'static str,
    /// False if only some of the releases that share the agent's version ignore the key.
    pub is_certain: bool,
}

/// Returns the keys of `service` that an agent with this version string ignores. The list is empty
/// if the agent reads no fleet file, or lacks a required feature and does not serve the service.
pub fn ignored_keys(version: &str, service: &Service) -> Vec<IgnoredKey> {
    let level = level_of(version);
    let of_kind = match Kind::of(version) {
        Kind::Gateway => OF_GATEWAYS,
        Kind::Tower => &[],
        Kind::Envoy | Kind::HaProxy => return Vec::new(),
    };
    if level >= LEVEL || service.requires.iter().any(|name| lacks(level, name)) {
        return Vec::new();
    }
    let keys = OF_ALL.iter().chain(of_kind);
    let ignored = keys.filter_map(|&(name, since, is_used)| {
        let is_certain = match since {
            Level(first) | During(first) if level < first => true,
            During(shared) if level == shared => false,
            _ => return None,
        };
        is_used(service).then_some(IgnoredKey { name, is_certain })
    });
    ignored.collect()
}
