//! Tests the diff that an operator sees before applying a new fleet file.

use fleet_config::{model::Fleet, secrets::Sight};

const OLD: &str = r#"
pops: {fra1: {region_order: [eu-west]}, iad1: {region_order: [us-east, eu-west]}}
services:
  pay:
    routes: [{path_prefix: /pay, max_request_bytes: 1MiB}, {path: /old}]
    backends:
      us-east: {endpoints: ["http://10.0.0.10:8080"]}
      eu-west: {endpoints: ["http://10.1.0.10:8080"]}
    breaker: {open_duration: 30s, slow_call_duration: 2s}
    throttle: {rate: 5}
    priority: {default: LOW, shed_key: "header:x-user"}
    failover: {mode: manual, target_utilization: 70%}
  gone: {routes: [{path_prefix: /gone}], backends: {us-east: {endpoints: ["http://10.0.0.10:8081"]}}}
"#;

const NEW: &str = r#"
pops: {fra1: {region_order: [eu-west, us-west]}, iad1: {region_order: [us-west, eu-west]}}
services:
  pay:
    routes: [{path_prefix: /pay, max_request_bytes: 2MiB, priority: HIGH}, {path: /new, methods: [GET, PUT]}]
    backends:
      us-west: {endpoints: ["http://10.2.0.10:8080"]}
      eu-west: {endpoints: ["http://10.1.0.10:8080", "http://10.1.0.11:8080"], capacity_rps: 50}
    breaker: {open_duration: 2s, mode: SHADOW, overload_throttle: false}
    retry: {}
    throttle: {rate: 5, burst: 9, key: "header:x-api-key"}
    priority: {header: x-priority, shed_key: "header:x-user"}
    failover: {failback_percent_per_second: 5}
  more: {routes: [{path_prefix: /more}], backends: {us-west: {endpoints: ["http://10.0.0.10:8081"]}}}
"#;

fn parse(text: &str) -> Fleet {
    Fleet::parse(text, "fleet.yaml").unwrap_or_else(|errors| panic!("{errors}"))
}

#[test]
fn each_change_is_one_line_by_key() {
    let lines = parse(OLD).diff(&parse(NEW), &Sight::All);
    insta::assert_snapshot!(lines.join("\n"), @r"
    ~ pops.fra1.region_order: [eu-west] → [eu-west, us-west]
    ~ pops.iad1.region_order: [us-east, eu-west] → [us-west, eu-west]
    - services.gone
    + services.more
    + services.pay.backends.eu-west.capacity_rps: 50
    ~ services.pay.backends.eu-west.endpoints: [http://10.1.0.10:8080] → [http://10.1.0.10:8080, http://10.1.0.11:8080]
    - services.pay.backends.us-east
    + services.pay.backends.us-west
    ~ services.pay.breaker.mode: ENFORCE → SHADOW
    ~ services.pay.breaker.open_duration: 30s → 2s
    ~ services.pay.breaker.overload_rate_threshold: 90% → 50%
    ~ services.pay.breaker.overload_throttle: true → false
    - services.pay.breaker.slow_call_duration: 2s
    ~ services.pay.failover.failback_percent_per_second: 10 → 5
    ~ services.pay.failover.mode: manual → automatic
    ~ services.pay.failover.target_utilization: 70% → 80%
    ~ services.pay.priority.default: LOW → NORMAL
    + services.pay.priority.header: x-priority
    + services.pay.retry
    + services.pay.routes.[path /new methods [GET, PUT]]
    - services.pay.routes.[path /old]
    ~ services.pay.routes.[path_prefix /pay].max_request_bytes: 1MiB → 2MiB
    + services.pay.routes.[path_prefix /pay].priority: HIGH
    ~ services.pay.throttle.burst: 5 → 9
    + services.pay.throttle.key: header:x-api-key
    ");
}

#[test]
fn another_way_to_check_health_is_shown_with_its_protocol() {
    let with = |check: &str| parse(&OLD.replace("throttle: {rate: 5}", check));
    let http = with("health_check: {path: /ready, interval: 2s}");
    let grpc = with("health_check: {protocol: grpc, grpc_service: shop.v1.Pay, interval: 2s}");
    insta::assert_snapshot!(http.diff(&grpc, &Sight::All).join("\n"), @"
    + services.pay.health_check.grpc_service: shop.v1.Pay
    - services.pay.health_check.path: /ready
    ~ services.pay.health_check.protocol: http → grpc
    ");
}

#[test]
fn the_same_meaning_in_other_words_is_no_change() {
    let old = parse(OLD);
    let other = OLD
        .replace("30s", "0.5m")
        .replace("1MiB", "1024KiB")
        .replace("/pay,", "/pay/,");
    assert_ne!(OLD, other);
    assert_eq!(old.diff(&parse(&other), &Sight::All), [""; 0]);
}

#[test]
fn every_setting_is_listed_with_its_default() {
    let file = "pops: {p: {region_order: [r]}}\nservices: {s: {routes: [{path_prefix: /}], \
                backends: {r: {endpoints: ['http://h:1']}}, breaker: {open_duration: 9s}}}";
    let all = parse(file).settings();
    for (key, value) in [
        ("pops.p.region_order", "[r]"),
        ("services.s.backends.r.endpoints", "[http://h:1]"),
        ("services.s.breaker.open_duration", "9s"),
        ("services.s.check_connections", "true"),
        ("services.s.failover.mode", "automatic"),
        ("services.s.limits.max_queue", "0"),
        ("services.s.preserve_header_case", "false"),
        ("services.s.routes.[path_prefix /].normalize_path", "true"),
        ("services.s.upgrades", "[]"),
    ] {
        let found = all.iter().find(|(name, _)| name == key);
        assert_eq!(found.map(|(_, value)| value.as_str()), Some(value), "{key}");
    }
}
