//! Compares the feature levels with the fleet file's schema and with the recorded releases. Host
//! files need no levels, because an agent rejects a host file with a key that it does not know.

use std::{collections::BTreeSet, fs, path::Path};

use serde_json::Value;

use super::*;
use crate::{
    features::{FEATURES, LEVEL, version_with_level},
    model::Fleet,
};

/// The keys and values that no agent silently ignores: a service that uses one requires a feature,
/// or the control plane rewrites it.
const ENFORCED: &[(&str, usize)] = &[
    ("backends.NAME.role_check_endpoints", 9),
    ("failover.primary", 9),
    ("failover.role_check", 9),
];

/// The keys that only the control plane applies.
const OF_CONTROL_PLANE: &[(&str, usize)] = &[("gateway_bypass", 9)];

/// A release in `.ci/released/`.
struct Release {
    version: String,
    /// Each key with each type or value that it takes, such as `fleet.rollout.required boolean`.
    facts: BTreeSet<String>,
}

/// Returns the recorded releases, oldest first.
fn releases() -> Vec<Release> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../.ci/released");
    let folders = fs::read_dir(folder).expect("releases are recorded");
    let mut all = Vec::from_iter(folders.map(|folder| {
        let folder = folder.expect("a release").path();
        let read = |name| fs::read_to_string(folder.join(name)).expect(name);
        let mut facts = BTreeSet::new();
        for line in read("keys.tsv").lines() {
            let (key, rest) = line.split_once('\t').unwrap_or_default();
            let values = rest
                .split('\t')
                .filter_map(|one| one.strip_prefix("takes "));
            facts.extend(values.map(|value| format!("{key} {value}")));
        }
        let version = read("version").trim().to_owned();
        Release { version, facts }
    }));
    all.sort_by_key(|release| (level_of(&release.version), release.facts.len()));
    all
}

/// Lists what the schema allows at `key` and below, as `.ci/surface/keys.py` does.
fn add_facts(facts: &mut BTreeSet<String>, key: &str, schema: &Value, root: &Value) {
    let list = |name: &str| schema[name].as_array().into_iter().flatten();
    let reference = schema["$ref"]
        .as_str()
        .and_then(|to| root.pointer(&to[1..]));
    for same in list("oneOf").chain(list("anyOf")).chain(reference) {
        add_facts(facts, key, same, root);
    }
    // An empty value sets nothing, so it needs no level.
    let types = list("type")
        .chain([&schema["type"]])
        .filter(|kind| *kind != "null");
    facts.extend(types.filter_map(|kind| Some(format!("{key} {}", kind.as_str()?))));
    facts.extend(list("enum").map(|value| format!("{key} {value}")));
    for (name, inner) in schema["properties"].as_object().into_iter().flatten() {
        add_facts(facts, &format!("{key}.{name}"), inner, root);
    }
    for (step, name) in [(".NAME", "additionalProperties"), ("[]", "items")] {
        if schema[name].is_object() {
            add_facts(facts, &format!("{key}{step}"), &schema[name], root);
        }
    }
}

/// Returns the level that is listed for a fact, or else for the nearest section above it.
fn listed_level(fact: &str) -> Option<usize> {
    let starts = ["fleet.defaults.", "fleet.services.NAME.", "fleet."];
    let fact = starts.iter().find_map(|start| fact.strip_prefix(start))?;
    if let Some(value) = fact.strip_prefix("requires[] \"") {
        let mut features = FEATURES.iter();
        let feature = features.find(|(name, _)| value.strip_suffix('"') == Some(*name));
        return feature.map(|(_, level)| *level);
    }
    let is_below = |fact: &str, key: &str| {
        let rest = fact.strip_prefix(key);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[', ' ']))
    };
    // Filters such as `access` can also be set on a route.
    let of_route = fact.strip_prefix("routes[].").unwrap_or(fact);
    let ignored = OF_GATEWAYS.iter().map(|key| (key.0, key.1));
    let all = ignored.chain(ENFORCED.iter().chain(OF_CONTROL_PLANE).copied());
    all.filter(|(key, _)| is_below(fact, key) || is_below(of_route, key))
        .max_by_key(|(key, _)| key.len())
        .map(|(_, since)| since)
}

/// Returns the keys and values of `schema` whose level is missing, or contradicts the releases.
fn without_level(schema: &Value) -> Vec<String> {
    let mut facts = BTreeSet::new();
    add_facts(&mut facts, "fleet", schema, schema);
    let releases = releases();
    let level = |nth: usize| releases.get(nth).map_or(LEVEL, |r| level_of(&r.version));
    let has_level = |fact: &String| {
        let first = releases.iter().position(|one| one.facts.contains(fact));
        match (first.unwrap_or(releases.len()), listed_level(fact)) {
            (0, _) => true,
            (nth, Some(since)) => level(nth - 1) < since && since <= level(nth),
            (_, None) => false,
        }
    };
    facts.into_iter().filter(|fact| !has_level(fact)).collect()
}

#[test]
fn every_key_and_value_has_the_level_of_the_release_that_added_it() {
    let schema = include_str!("../../../../../docs/fleet.schema.json");
    let mut schema: Value = serde_json::from_str(schema).unwrap();
    let missing = without_level(&schema);
    assert!(
        missing.is_empty(),
        "list these at level {LEVEL}, in ignored.rs or its tests: {missing:#?}"
    );
    let rollout = &mut schema["$defs"]["rollout"]["properties"];
    rollout["pause"] = serde_json::json!({"type": "string"});
    rollout["required"]["enum"] = serde_json::json!(["always"]);
    assert_eq!(
        without_level(&schema),
        [
            "fleet.rollout.pause string",
            "fleet.rollout.required \"always\""
        ]
    );
}

#[test]
fn no_release_has_this_version_number_or_level() {
    for Release { version, .. } in releases() {
        let number = version.split('+').next();
        let advice = format!("{version} is released: raise the version and features::LEVEL");
        assert_ne!(number, Some(env!("CARGO_PKG_VERSION")), "{advice}");
        assert!(level_of(&version) < LEVEL, "{advice}");
    }
}

#[test]
fn the_chart_has_this_version_number() {
    let chart = include_str!("../../../../../deploy/helm/rampmeter/Chart.yaml");
    assert!(chart.contains(concat!("\nappVersion: ", env!("CARGO_PKG_VERSION"), "\n")));
}

#[test]
fn an_agent_ignores_the_keys_that_are_newer_than_its_level() {
    let of = |version: &str, more: &str| {
        let text = format!(
            "pops: {{p: {{region_order: [r]}}}}
services:
  s:
    routes: [{{path: /}}]
    backends: {{r: {{endpoints: ['http://a']}}}}
    health_check: {{port: 81}}
    {more}"
        );
        ignored_keys(version, Fleet::parse(&text, "").unwrap().service("s"))
    };
    assert_eq!(of("0.3.0+features.8", ""), ["health_check.port"]);
    assert!(of("0.3.0+features.8", "requires: [write_region]").is_empty());
    for version in [
        &version_with_level("1"),
        "tower/0.3.0+features.8",
        "envoy/1.40.0",
    ] {
        assert!(of(version, "").is_empty(), "{version}");
    }
}
