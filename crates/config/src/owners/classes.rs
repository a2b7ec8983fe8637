//! Classifies every key of the fleet file by whether a team may set it: freely ("confined"), only
//! with an admin's grant, or not at all. Also runs the checks that each class requires.
//!
//! [`TABLE`] is the only place that decides which checks a team's change must pass. A test compares
//! it with docs/fleet.schema.json, so a new key fails that test until it is listed here. Before
//! listing a key as confined, make sure that it cannot affect other services through agents, Envoys
//! or the control plane.

use std::collections::{BTreeMap, BTreeSet};

use super::{Change, files};
use crate::model::Fleet;

/// Whether a team may change a fleet file key with a token that is limited to its own services.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyClass {
    /// The key affects only its own service, so a team may set any value.
    Confined,
    /// Some values of the key affect other services. A team may set such a value only with a
    /// permission that an admin has granted under `owners`. Without one, an admin must apply the
    /// change.
    NeedsGrant,
    /// A team cannot change the key or anything below it.
    AdminOnly,
}

/// Whether a team may change a fleet file key, together with the function that enforces the
/// restriction.
enum Rule {
    Confined,
    /// A team may need an admin's permission for some values of the key. The function returns the
    /// reasons to reject a team's change.
    NeedsGrant(fn(&Change<'_>) -> Vec<String>),
    /// Only an admin may change the key. The function returns whether the key differs between two
    /// fleets.
    AdminOnly(fn(&Fleet, &Fleet) -> bool),
}

/// A list of fleet file keys, as pairs of a section name and that section's keys, separated by
/// spaces. The top level of the file is called `file`, and a service's sections omit the prefix
/// `services.NAME`. A section such as `access` is listed only once, even if it can appear at
/// several levels (service, route or backend).
type Keys = &'static [(&'static str, &'static str)];

/// For every key of the fleet file, the rule that says whether a team may change it. A key is in
/// several rows if it can affect other services in several ways.
const TABLE: &[(Rule, Keys)] = &[
    (
        Rule::AdminOnly(|a, b| a.pops != b.pops),
        &[("file", "pops")],
    ),
    (
        Rule::AdminOnly(|a, b| a.defaults != b.defaults),
        &[("file", "defaults")],
    ),
    (
        Rule::AdminOnly(|a, b| a.rollout != b.rollout),
        &[("file", "rollout")],
    ),
    (
        Rule::AdminOnly(|a, b| a.owners != b.owners),
        &[("file", "owners")],
    ),
    (
        Rule::NeedsGrant(|change| change.foreign_services()),
        &[("file", "owner"), ("", "owner")],
    ),
    (
        Rule::NeedsGrant(|change| change.foreign_files(files::secret)),
        &[
            ("request_headers", "set add"),
            ("response_headers", "set add"),
            ("tls", "key_file"),
        ],
    ),
    (
        Rule::NeedsGrant(|change| change.foreign_files(files::all)),
        &[
            ("tls", "ca_file cert_file"),
            ("access.jwt", "jwks_file ca_file"),
            ("access.forward_auth", "ca_file"),
        ],
    ),
    (
        Rule::NeedsGrant(|change| change.foreign_targets()),
        &[("routes", "split mirror")],
    ),
    (
        Rule::NeedsGrant(|change| change.foreign_clusters()),
        &[("backends", "envoy_clusters envoy_weights")],
    ),
    (
        Rule::NeedsGrant(|change| change.shared_servers()),
        &[
            ("", "host_header"),
            ("backends", "endpoints role_check_endpoints srv path"),
            ("failover.role_check", "port"),
            ("health_check", "port"),
            ("backends.kubernetes", "service"),
            ("routes", "strip_prefix prefix_rewrite path_rewrite"),
            ("routes.respond", "status"),
            ("access", "allow deny"),
            ("access.jwt", "issuer audience"),
            ("access.forward_auth", "url"),
        ],
    ),
    (
        Rule::NeedsGrant(|change| change.foreign_identity_headers()),
        &[
            ("access.jwt", "claims_to_headers"),
            ("access.forward_auth", "copy_headers"),
        ],
    ),
    (
        Rule::NeedsGrant(|change| change.takeovers()),
        &[(
            "routes",
            "hosts path path_prefix path_regex methods headers query",
        )],
    ),
    (Rule::Confined, CONFINED),
];

#[rustfmt::skip]
const CONFINED: Keys = &[
    ("", "affinity affinity_same_site check_connections gateway_bypass gzip preserve_header_case protocol request_id requires upgrades"),
    ("access.forward_auth", "fail_open login_url timeout"),
    ("access.jwt", "audience_claim jwks_url"),
    ("backends", "capacity_rps capacity_rps_per_endpoint scheme"),
    ("backends.kubernetes", "port scheme"),
    ("breaker", "failure_rate_threshold half_open_max_trials half_open_successes latency_target max_open_duration"),
    ("breaker", "failure_statuses"),
    ("breaker", "min_coverage min_request_volume mode open_duration overload_rate_threshold overload_throttle"),
    ("breaker", "quorum ramp_duration slow_call_duration slow_call_factor slow_call_rate_threshold window"),
    ("cors", "answers credentials expose_headers headers max_age methods origins"),
    ("ejection", "base_ejection_time consecutive_failures max_ejection"),
    ("failover", "failback_percent_per_second interchangeable mode primary target_utilization"),
    ("failover.role_check", "expected_status fall grpc_service headers host interval path protocol timeout"),
    ("fallback", "credential_headers harmless_headers max_entry_bytes serve_fresh stale_if_error"),
    ("health_check", "expected_status fall grpc_service headers host interval path probers_per_pop protocol"),
    ("health_check", "rise timeout"),
    ("https_redirect", "port status"),
    ("limits", "endpoint_concurrency fleet_concurrency max_concurrency max_connections max_queue queue_timeout"),
    ("load_report", "full_at metric"),
    ("priority", "default header shed_key trusted_callers"),
    ("quota", "burst key rate"),
    ("request_headers", "remove"),
    ("response_headers", "remove"),
    ("retry", "base_backoff budget_percent grpc_codes max_retries statuses"),
    ("routes", "long_poll max_request_bytes mirror_writes name normalize_path priority repeatable"),
    ("routes.redirect", "host path path_prefix port scheme status"),
    ("routes.respond", "body content_type"),
    ("routes.timeouts", "first_byte per_try response_headers total"),
    ("throttle", "burst key rate"),
    ("timeouts", "connect drain per_try response_headers total wait_for_endpoint"),
    ("tls", "server_name"),
];

fn names(keys: Keys) -> impl Iterator<Item = String> {
    keys.iter().flat_map(|&(section, names)| {
        names.split(' ').map(move |name| match section {
            "file" => name.to_owned(),
            "" => format!("services.{name}"),
            _ => format!("services.{section}.{name}"),
        })
    })
}

/// Returns every fleet file key with its class, which says whether a team may change it. Names that
/// the user chooses are left out of a key, as in `services.backends.endpoints`.
pub fn key_classes() -> BTreeMap<String, KeyClass> {
    let mut classes = BTreeMap::new();
    for (rule, keys) in TABLE {
        let class = match rule {
            Rule::Confined => KeyClass::Confined,
            Rule::NeedsGrant(_) => KeyClass::NeedsGrant,
            Rule::AdminOnly(_) => KeyClass::AdminOnly,
        };
        for name in names(keys) {
            classes.entry(name).or_insert(class);
        }
    }
    classes
}

/// Returns whether only an admin may set the top-level `key`, so that a team's file cannot contain
/// it.
pub(crate) fn is_admin_only(key: &str) -> bool {
    TABLE.iter().any(|(rule, keys)| {
        matches!(rule, Rule::AdminOnly(_)) && names(keys).any(|name| name == key)
    })
}

pub(super) fn objections(change: &Change<'_>) -> Vec<String> {
    let mut all = Vec::new();
    for (rule, keys) in TABLE {
        match rule {
            Rule::AdminOnly(differs) if differs(change.live, change.next) => {
                // Reject the change without running further checks, because the remaining checks in
                // `TABLE` assume that admin-only keys are unchanged.
                let objection = |key| {
                    format!("it changes {key}, which only an admin of the whole fleet may change")
                };
                return names(keys).map(objection).collect();
            }
            Rule::NeedsGrant(check) => all.extend(check(change)),
            Rule::AdminOnly(_) | Rule::Confined => {}
        }
    }
    // Remove duplicate objections, because several checks in `TABLE` can report the same problem.
    let mut seen = BTreeSet::new();
    all.retain(|objection| seen.insert(objection.clone()));
    all
}
