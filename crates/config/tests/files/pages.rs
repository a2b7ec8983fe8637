//! Tests that the YAML examples in `docs/` are valid exactly as printed.

use fleet_config::{HostConfig, model::Fleet};

/// Extracts the examples from a documentation page: its YAML blocks, and indented lines that start
/// with `health_check:`.
fn examples(page: &str) -> Vec<String> {
    let blocks = page.split("```yaml\n").skip(1);
    let blocks = blocks.map(|rest| rest.split("```").next().unwrap_or_default().to_owned());
    let lines = page.lines().filter_map(|line| line.strip_prefix("    "));
    let lines = lines.filter(|line| line.starts_with("health_check:"));
    blocks.chain(lines.map(str::to_owned)).collect()
}

/// Wraps a service's settings in an otherwise complete fleet file.
fn service(settings: &str) -> String {
    let mut file = "pops: {fra1: {region_order: [us-east]}}\nservices:\n  payments:\n".to_owned();
    for (key, value) in [
        ("routes:", "[{path_prefix: /}]"),
        (
            "backends:",
            "{us-east: {endpoints: [\"http://127.0.0.1:9001\"]}}",
        ),
    ] {
        if !settings.lines().any(|line| line.starts_with(key)) {
            file += &format!("    {key} {value}\n");
        }
    }
    settings
        .lines()
        .fold(file, |file, line| file + "    " + line + "\n")
}

#[test]
fn every_example_in_the_docs_is_accepted() {
    let mut seen = 0;
    for page in [
        include_str!("../../../../docs/guides/gateway.md"),
        include_str!("../../../../docs/guides/tls.md"),
        include_str!("../../../../docs/guides/timeouts.md"),
        include_str!("../../../../docs/guides/retries.md"),
        include_str!("../../../../docs/guides/caching.md"),
        include_str!("../../../../docs/guides/routes.md"),
        include_str!("../../../../docs/guides/access.md"),
        include_str!("../../../../docs/guides/splits.md"),
        include_str!("../../../../docs/guides/discovery.md"),
        include_str!("../../../../docs/concepts/endpoints.md"),
        include_str!("../../../../docs/concepts/failover.md"),
        include_str!("../../../../docs/concepts/priorities.md"),
        include_str!("../../../../docs/guides/fleet-file.md"),
    ] {
        for example in examples(page) {
            let parsed = match example.split(':').next() {
                Some("listeners") => HostConfig::parse(&example, "host.yaml").map(drop),
                Some("pops") => Fleet::parse(&example, "fleet.yaml").map(drop),
                _ => Fleet::parse(&service(&example), "fleet.yaml").map(drop),
            };
            assert!(
                parsed.is_ok(),
                "{example}\n{}",
                parsed.expect_err("it failed")
            );
            seen += 1;
        }
    }
    assert!(seen >= 4, "only {seen} examples found");
}
