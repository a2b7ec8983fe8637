//! Lists the keys that older agents ignore while they still serve the service.

#[cfg(test)]
mod tests;

use super::{lacks, level_of};
use crate::{Kind, model::Service};

/// A key's path below a service, the feature level from which agents apply it, and a test of whether a
/// service uses it.
type Key = (&'static str, usize, fn(&Service) -> bool);

/// The keys that the gateways of some supported releases do not apply.
#[rustfmt::skip]
const OF_GATEWAYS: &[Key] = &[
    ("health_check.port", 9, |s| s.health_check.as_ref().is_some_and(|c| c.port.is_some())),
    // Older agents copy writes regardless, so the default is the value that they ignore.
    ("routes[].mirror_writes", 9, |s| s.routes.iter().any(|r| !r.mirror.is_empty() && !r.mirror_writes)),
];

/// Returns the paths of the keys of `service` that an agent with this version string ignores. The list
/// is empty if the agent lacks a required feature, and so does not serve the service.
pub fn ignored_keys(version: &str, service: &Service) -> Vec<&'static str> {
    let level = level_of(version);
    if Kind::of(version) != Kind::Gateway || service.requires.iter().any(|name| lacks(level, name))
    {
        return Vec::new();
    }
    let keys = OF_GATEWAYS
        .iter()
        .filter(|(_, since, is_used)| level < *since && is_used(service));
    keys.map(|(name, ..)| *name).collect()
}
