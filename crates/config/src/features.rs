//! Tracks which features each agent version supports, and which features a service `requires`.
//!
//! Agents only warn about unknown keys, so an older agent would serve a service while ignoring a
//! newer restriction. To prevent that, older agents get a modified file in which such a service
//! keeps its routes but returns 503.
//!
//! Add a feature here, at a new level, whenever you add a key that changes which clients are
//! served, or a value that older agents cannot parse. Any service that uses the key then requires
//! the feature, without having to list it. A key that older agents may safely ignore belongs in
//! `ignored.rs` instead.

mod ignored;
mod older;

pub use self::{ignored::ignored_keys, older::file_for};
use crate::{
    ConfigErrors,
    access::is_none,
    read::At,
    tree::Value,
    values::{is_word, list},
    write_region,
};

/// The feature level of this Rampmeter version, a number that tells which fleet file features it
/// supports. Each feature has the level at which it was added, and an agent supports all features
/// up to its own level. Every release raises the level.
pub const LEVEL: usize = 9;

/// The feature level of the oldest supported release, commit 727ad14d. A control plane rejects older
/// agents, because they could ignore `access`.
pub const OLDEST_LEVEL: usize = 8;

/// The features that a service can list under `requires`, and that every supported agent has.
const OF_ALL_AGENTS: [&str; 24] = [
    "access",
    "behind_gateway",
    "cookie_affinity",
    "cors",
    "credential_headers",
    "discovery",
    "endpoint_drain",
    "fleet_concurrency",
    "jwt_lists",
    "latency_target",
    "load_report",
    "quota_by_address",
    "redirect",
    "region_headers",
    "repeatable",
    "request_headers",
    "response_headers",
    "rollout",
    "route_order",
    "route_patterns",
    "route_timeouts",
    "split",
    "srv_scheme",
    "wait_for_endpoint",
];

/// Each newer feature, with the lowest feature level that supports it.
const FEATURES: [(&str, usize); 1] = [(WRITE_REGION, 9)];

/// The name of the feature that lets agents keep writes in a write region, and take part in a switch.
pub const WRITE_REGION: &str = "write_region";

/// The separator between an agent's version and its feature level. The level is part of the version
/// string because control planes of all versions pass that string on.
const IN_VERSION: &str = "+features.";

/// Returns the names of the features that this version supports.
pub fn known() -> Vec<&'static str> {
    [&OF_ALL_AGENTS[..], &FEATURES.map(|(name, _)| name)].concat()
}

/// Appends the feature level to a program's version, as in `0.3.0+features.8`.
pub fn version_with_level(version: &str) -> String {
    format!("{version}{IN_VERSION}{LEVEL}")
}

/// Returns the feature level at the end of a version string, such as 8 for `0.3.0+features.8`.
/// Returns 0 if the string has no level.
pub fn level_of(version: &str) -> usize {
    let level = version.split_once(IN_VERSION);
    level.and_then(|(_, level)| level.parse().ok()).unwrap_or(0)
}

/// Returns whether agents at feature level `level` lack `feature`. A feature that this program does
/// not know is assumed to be supported by any agent with a higher level than this program's. Such
/// agents must verify the support themselves.
pub fn lacks(level: usize, feature: &str) -> bool {
    let known = FEATURES.iter().find(|(name, _)| *name == feature);
    !OF_ALL_AGENTS.contains(&feature) && level < known.map_or(LEVEL + 1, |(_, since)| *since)
}

/// Builds the error for a file that is valid, but `requires` a feature that the running fleet does
/// not support.
pub fn refusal(why: String) -> ConfigErrors {
    ConfigErrors::single("requires", 0, why)
}

/// Parses a service's `requires` list.
pub(crate) fn read(at: &At<'_>) -> Option<Vec<String>> {
    list(at, |item: &At<'_>| {
        let feature = item.text()?;
        if lacks(LEVEL, feature) && !at.report.lenient {
            item.refuse("a feature", format!("allowed are {}", known().join(", ")))
        } else {
            Some(feature.to_owned())
        }
    })
}

/// Returns the features that a service requires implicitly, because of keys that it sets or
/// inherits.
pub(crate) fn implied<'v>(
    service: &'v Value,
    defaults: Option<&'v Value>,
) -> impl Iterator<Item = &'static str> + use<> {
    let at = |path: &[&str]| {
        let find = |start: &'v Value| path.iter().try_fold(start, |value, key| value.get(key));
        let own = find(service).filter(|value| !value.is_null());
        own.or_else(|| find(defaults?))
    };
    let backends = service.get("backends").map_or(&[][..], Value::entries);
    let is_interchangeable = at(&["failover", "interchangeable"]).is_some_and(is_true);
    let names_write_region = write_region::KEYS
        .iter()
        .any(|key| at(&["failover", key]).is_some_and(|value| !value.is_null() && !is_none(value)));
    let has_write_region = names_write_region && backends.len() > 1 && !is_interchangeable;
    has_write_region.then_some(WRITE_REGION).into_iter()
}

fn is_true(value: &Value) -> bool {
    match value {
        Value::Bool(value) => *value,
        Value::Text(text) => ["true", "yes", "on"].iter().any(|word| is_word(text, word)),
        _ => false,
    }
}
