//! Tests that the published JSON schemas allow exactly the keys that the parser accepts.

use std::collections::BTreeSet;

use fleet_config::{ConfigErrors, HostConfig, model::Fleet};
use serde_json::Value;

/// A key that resembles no real key, so that the parser lists all known keys instead of suggesting
/// one.
const NO_KEY: &str = "zzzzzzzzzzzzzzzzzzzzzzzz";

fn schema(text: &str) -> Value {
    serde_json::from_str(text).expect("the schema is JSON")
}

fn in_schema(schema: &Value, pointer: &str) -> BTreeSet<String> {
    let object = schema.pointer(pointer).expect("the schema has it");
    assert_eq!(object["additionalProperties"], false, "{pointer}");
    let properties = object["properties"].as_object().expect("it has keys");
    properties.keys().cloned().collect()
}

fn known_to_reader<T: std::fmt::Debug>(
    parse: impl Fn(&str, &str) -> Result<T, ConfigErrors>,
    file: &str,
) -> BTreeSet<String> {
    let text = file.replace("HERE", &format!("{NO_KEY}: 1"));
    let errors = parse(&text, "f")
        .expect_err("the key is unknown")
        .to_string();
    let line = errors
        .lines()
        .find(|line| line.contains(NO_KEY))
        .expect("it is named");
    let (_, keys) = line.split_once("allowed are ").expect("keys are listed");
    keys.split(", ").map(str::to_owned).collect()
}

#[test]
fn the_fleet_schema_and_the_reader_know_the_same_keys() {
    let schema = schema(include_str!("../../../../docs/fleet.schema.json"));
    let in_schema = |pointer: &str| in_schema(&schema, pointer);
    let known_to_reader = |file: &str| known_to_reader(Fleet::parse, file);
    for (pointer, file) in [
        ("", "{HERE}"),
        ("/$defs/pop", "pops: {p: {HERE}}"),
        ("/$defs/rollout", "rollout: {HERE}"),
        ("/$defs/owner", "owners: {o: {HERE}}"),
        ("/$defs/owner_route", "owners: {o: {routes: [{HERE}]}}"),
        ("/$defs/service", "services: {s: {HERE}}"),
        ("/$defs/route", "services: {s: {routes: [{HERE}]}}"),
        ("/$defs/backend", "services: {s: {backends: {r: {HERE}}}}"),
        (
            "/$defs/kubernetes",
            "services: {s: {backends: {r: {kubernetes: {HERE}}}}}",
        ),
        (
            "/$defs/redirect",
            "services: {s: {routes: [{path: /, redirect: {HERE}}]}}",
        ),
        (
            "/$defs/respond",
            "services: {s: {routes: [{path: /, respond: {HERE}}]}}",
        ),
        (
            "/$defs/route_timeouts",
            "services: {s: {routes: [{path: /, timeouts: {HERE}}]}}",
        ),
        (
            "/$defs/role_check",
            "defaults: {failover: {role_check: {HERE}}}",
        ),
        ("/$defs/jwt", "defaults: {access: {jwt: {HERE}}}"),
        (
            "/$defs/forward_auth",
            "defaults: {access: {forward_auth: {HERE}}}",
        ),
    ] {
        assert_eq!(in_schema(pointer), known_to_reader(file), "{pointer}");
    }
    let settings = in_schema("/$defs/defaults");
    let is_section = |name: &&String| schema["$defs"][name]["properties"].is_object();
    for section in settings.iter().filter(is_section) {
        let file = format!("defaults: {{{section}: {{HERE}}}}");
        assert_eq!(
            in_schema(&format!("/$defs/{section}")),
            known_to_reader(&file),
            "{section}"
        );
    }
    assert_eq!(settings, known_to_reader("defaults: {HERE}"));
}

#[test]
fn the_host_schema_and_the_reader_know_the_same_keys() {
    let schema = schema(include_str!("../../../../docs/host.schema.json"));
    for (pointer, file) in [
        ("", "{HERE}"),
        ("/$defs/listener", "listeners: [{HERE}]"),
        ("/$defs/tls", "listeners: [{tls: {HERE}}]"),
        (
            "/$defs/key_pair",
            "listeners: [{tls: {certificates: [{HERE}]}}]",
        ),
        ("/$defs/limits", "limits: {HERE}"),
        ("/$defs/upstream", "upstream: {HERE}"),
        ("/$defs/access_log", "access_log: {HERE}"),
        ("/$defs/tracing", "tracing: {HERE}"),
        ("/$defs/cache", "cache: {HERE}"),
        ("/$defs/kubernetes", "kubernetes: {HERE}"),
        ("/$defs/dns", "dns: {HERE}"),
    ] {
        let known = known_to_reader(HostConfig::parse, file);
        assert_eq!(in_schema(&schema, pointer), known, "{pointer}");
    }
}
