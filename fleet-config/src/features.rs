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

pub use self::{
    ignored::{IgnoredKey, ignored_keys},
    older::{file_for, files_by_level},
};
use crate::{
    ConfigErrors,
    access::is_none,
    cors,
    read::At,
    tree::Value,
    values::{is_word, list},
    write_region,
};

/// The feature level of this Rampmeter version, a number that tells which fleet file features it
/// supports. Each feature has the level at which it was added, and an agent supports all features
/// up to its own level. The release at commit e8bd73a has level 0. Every release raises the level.
pub const LEVEL: usize = 9;

/// The feature level at which agents gained support for request and response filters, traffic
/// splits and service discovery.
const EDGE_LEVEL: usize = 4;

/// The name of each feature that a service can require of agents, with the lowest feature level
/// that supports it.
const FEATURES: [(&str, usize); 25] = [
    ("access", EDGE_LEVEL),
    (BEHIND_GATEWAY, 8),
    ("cookie_affinity", EDGE_LEVEL),
    ("cors", EDGE_LEVEL),
    ("credential_headers", 5),
    ("discovery", EDGE_LEVEL),
    (ENDPOINT_DRAIN, 3),
    ("fleet_concurrency", 2),
    (JWT_LISTS, 6),
    ("latency_target", 1),
    ("load_report", 2),
    ("quota_by_address", 2),
    ("redirect", EDGE_LEVEL),
    ("region_headers", 6),
    ("repeatable", 5),
    ("request_headers", EDGE_LEVEL),
    ("response_headers", EDGE_LEVEL),
    (ROLLOUT, 6),
    ("route_order", 1),
    ("route_patterns", EDGE_LEVEL),
    ("route_timeouts", EDGE_LEVEL),
    (SPLIT, EDGE_LEVEL),
    ("srv_scheme", 6),
    ("wait_for_endpoint", 1),
    (WRITE_REGION, 9),
];

/// The feature that lets a gateway name a service that has no routes.
pub(crate) const BEHIND_GATEWAY: &str = "behind_gateway";

/// The feature that lets agents apply `rampctl endpoint drain`.
pub const ENDPOINT_DRAIN: &str = "endpoint_drain";

/// The name of the feature that lets agents split requests between services, mirror requests, and
/// apply the rollback of a split.
pub const SPLIT: &str = "split";

/// The name of the feature that lets gateway agents take part in a staged rollout, in which a new
/// configuration reaches the fleet step by step.
pub const ROLLOUT: &str = "rollout";

/// The name of the feature that lets agents keep writes in a write region, and take part in a switch.
pub const WRITE_REGION: &str = "write_region";

/// The name of the feature that lets a `jwt` access check have several issuers or audiences, or set
/// `audience_claim`.
const JWT_LISTS: &str = "jwt_lists";

/// The separator between an agent's version and its feature level. The level is part of the version
/// string because control planes of all versions pass that string on.
const IN_VERSION: &str = "+features.";

/// Returns the names of the features that this version supports.
pub fn known() -> Vec<&'static str> {
    FEATURES.map(|(name, _)| name).to_vec()
}

/// Appends the feature level to a program's version, as in `0.1.0+features.4`.
pub fn version_with_level(version: &str) -> String {
    format!("{version}{IN_VERSION}{LEVEL}")
}

/// Returns the feature level at the end of a version string, such as 4 for `0.1.0+features.4`.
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
    level < known.map_or(LEVEL + 1, |(_, since)| *since)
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
    let routes = service.get("routes").map_or(&[][..], Value::items);
    let has = |key: &str| {
        let of_routes = routes.iter().filter_map(|route| route.value.get(key));
        of_routes.chain(at(&[key])).any(is_on)
    };
    let is_address = |key: &Value| matches!(key, Value::Text(text) if text == "client_address");
    let by_address = |name| at(&[name, "key"]).is_some_and(is_address);
    let cors = at(&["cors", "origins"]).is_some_and(has_origin_pattern)
        || cors::KEYS_OF_ALL
            .iter()
            .any(|key| at(&["cors", key]).is_some());
    let backends = service.get("backends").map_or(&[][..], Value::entries);
    let backend_has = |key| {
        backends
            .iter()
            .filter_map(|entry| entry.node.value.get(key))
            .any(is_on)
    };
    let tokens = routes
        .iter()
        .filter_map(|route| route.value.get("access")?.get("jwt"));
    let is_interchangeable = at(&["failover", "interchangeable"]).is_some_and(is_true);
    let names_write_region = write_region::KEYS
        .iter()
        .any(|key| at(&["failover", key]).is_some_and(|value| !value.is_null() && !is_none(value)));
    let all = [
        (
            WRITE_REGION,
            names_write_region && backends.len() > 1 && !is_interchangeable,
        ),
        (
            JWT_LISTS,
            tokens
                .chain(at(&["access", "jwt"]).filter(|_| has("access")))
                .any(has_jwt_lists),
        ),
        ("region_headers", backend_has("request_headers")),
        ("srv_scheme", backend_has("scheme")),
        ("access", has("access")),
        (
            "cookie_affinity",
            at(&["affinity"]).is_some_and(has_cookie_affinity),
        ),
        ("cors", cors),
        (
            "credential_headers",
            at(&["fallback", "credential_headers"]).is_some_and(|names| !names.items().is_empty()),
        ),
        (
            "quota_by_address",
            by_address("quota") || by_address("throttle"),
        ),
        (
            "redirect",
            ["https_redirect", "redirect", "respond"]
                .into_iter()
                .any(has),
        ),
        ("request_headers", has("request_headers")),
        (
            "route_patterns",
            ["path_regex", "path_rewrite", "query"].into_iter().any(has),
        ),
    ];
    all.into_iter()
        .filter_map(|(name, is_used)| is_used.then_some(name))
}

fn is_on(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => false,
        Value::Text(text) => !["none", "false", "no", "off"]
            .iter()
            .any(|word| is_word(text, word)),
        _ => true,
    }
}

fn is_true(value: &Value) -> bool {
    match value {
        Value::Bool(value) => *value,
        Value::Text(text) => ["true", "yes", "on"].iter().any(|word| is_word(text, word)),
        _ => false,
    }
}

fn has_jwt_lists(jwt: &Value) -> bool {
    let is_list = |key| matches!(jwt.get(key), Some(Value::List(_)));
    is_list("issuer") || is_list("audience") || jwt.get("audience_claim").is_some()
}

fn has_cookie_affinity(affinity: &Value) -> bool {
    matches!(affinity, Value::Text(text) if text.starts_with("cookie:"))
}

fn has_origin_pattern(origins: &Value) -> bool {
    origins.texts().any(|origin| origin.contains("://*."))
}
