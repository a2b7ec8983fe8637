//! Tests how optional settings are parsed, inherited, compared and listed.

use std::time::Duration;

use fleet_config::{model::Fleet, secrets::Sight};

fn text(defaults: &str, own: &str) -> String {
    let backends = "backends: {r: {endpoints: ['http://10.0.0.1:80']}}";
    format!(
        "pops: {{p: {{region_order: [r]}}}}\ndefaults: {{{defaults}}}\nservices:\n  \
         a: {{routes: [{{path: /a}}], {backends}, {own}}}\n  \
         b: {{routes: [{{path: /b}}], {backends}}}\n"
    )
}

fn file(defaults: &str, own: &str) -> Fleet {
    Fleet::parse(&text(defaults, own), "f").unwrap_or_else(|errors| panic!("{errors}"))
}

fn changes(old: &str, new: &str) -> Vec<String> {
    let old = file("", old);
    let new = file("", new);
    old.diff(&new, &Sight::All)
}

#[test]
fn options_merge_with_the_defaults_key_by_key() {
    let file = file(
        "breaker: {latency_target: 2s, half_open_successes: 3}",
        "breaker: {latency_target: 300ms, max_open_duration: 5m, min_request_volume: 5}",
    );
    let a = &file.service("a").breaker;
    let b = &file.service("b").breaker;
    assert_eq!(a.latency_target, Some(Duration::from_millis(300)));
    assert_eq!(b.latency_target, Some(Duration::from_secs(2)));
    assert!(a.explicit.successes && a.explicit.open_duration && !a.explicit.trials);
    assert!(a.explicit.volume && !b.explicit.volume);
    assert!(b.explicit.successes && !b.explicit.open_duration);
}

#[test]
fn a_changed_option_is_a_change() {
    assert_eq!(
        changes("", "breaker: {latency_target: 1s}"),
        ["+ services.a.breaker.latency_target: 1s"]
    );
}

#[test]
fn writing_a_default_down_is_a_change_where_that_fixes_it() {
    let written = "breaker: {half_open_max_trials: 1}";
    let key = "~ services.a.breaker.half_open_max_trials";
    assert_eq!(changes("", written), [format!("{key}: 1 (default) → 1")]);
    assert_eq!(changes(written, ""), [format!("{key}: 1 → 1 (default)")]);
    let more = "breaker: {half_open_max_trials: 2}";
    assert_eq!(changes("", more), [format!("{key}: 1 → 2")]);
}

#[test]
fn options_are_listed_among_the_settings() {
    let all = file("breaker: {latency_target: 2s}", "").settings();
    assert!(all.contains(&("services.b.breaker.latency_target".into(), "2s".into())));
}

#[test]
fn a_latency_target_out_of_range_is_refused() {
    let errors = Fleet::parse(&text("", "breaker: {latency_target: 2h}"), "f");
    let errors = errors.expect_err("it is too long").to_string();
    assert!(errors.contains("breaker.latency_target"), "{errors}");
}

#[test]
fn a_wait_for_an_endpoint_is_within_the_total_and_can_be_turned_off() {
    let wait = |own| {
        let file = file("timeouts: {wait_for_endpoint: 10s}", own);
        file.service("a")
            .timeouts
            .wait_for_endpoint
            .map(|wait| wait.as_secs())
    };
    assert_eq!(wait(""), Some(10));
    assert_eq!(wait("timeouts: {total: 4s}"), Some(4));
    assert_eq!(wait("timeouts: {wait_for_endpoint: 0s}"), None);
    Fleet::parse(&text("", "timeouts: {wait_for_endpoint: 2m}"), "f").expect_err("too long");
    assert_eq!(
        changes("", "timeouts: {connect: 1s, wait_for_endpoint: 5s}"),
        [
            "~ services.a.timeouts.connect: 1s (default) → 1s",
            "+ services.a.timeouts.wait_for_endpoint: 5s"
        ]
    );
}

fn refused(defaults: &str, own: &str) -> String {
    let errors = Fleet::parse(&text(defaults, own), "f");
    errors.expect_err("it is wrong").to_string()
}

#[test]
fn a_quota_is_read_under_both_names_and_sent_to_agents_under_the_older_one() {
    for key in ["quota", "\"quota\"", "'quota'"] {
        let new = text(
            "throttle: {rate: 5, burst: 9}",
            &format!("{key}: {{rate: 20}}"),
        );
        let (read, sent) = crate::respelled(&new).unwrap();
        assert_eq!(
            read,
            file("quota: {rate: 5, burst: 9}", "throttle: {rate: 20}")
        );
        assert!(!sent.contains("quota"), "{sent}");
        assert_eq!(Fleet::parse(&sent, "f").unwrap(), read);
    }
    let both = refused("", "quota: {rate: 1}, throttle: {rate: 2}");
    assert!(
        both.contains("throttle is the older name of this key"),
        "{both}"
    );
}

#[test]
fn a_quota_by_address_cannot_be_a_default() {
    let quota = "quota: {rate: 1, key: client_address}";
    assert!(refused(quota, "").contains("must be set on a service"));
}

#[test]
fn a_limit_for_the_fleet_brings_a_queue_unless_the_file_says_otherwise() {
    let queue = |defaults| {
        file(defaults, "limits: {fleet_concurrency: 6}").services["a"]
            .limits
            .max_queue
    };
    assert_eq!((queue(""), queue("limits: {max_queue: 0}")), (100, 0));
    let more = changes(
        "limits: {fleet_concurrency: 6}",
        "limits: {fleet_concurrency: 8}",
    );
    assert_eq!(more, ["~ services.a.limits.fleet_concurrency: 6 → 8"]);
}

#[test]
fn a_load_report_needs_a_known_metric_and_the_depth_of_a_full_queue() {
    let report = file("", "load_report: {}")
        .service("a")
        .load_report
        .clone()
        .unwrap();
    assert_eq!(
        (report.metric.as_str(), report.full_at),
        ("application_utilization", 0.9)
    );
    assert!(refused("", "load_report: {metric: cpu}").contains("cpu_utilization"));
    let queue = "load_report: {metric: named_metrics.num_requests_waiting}";
    assert!(refused("load_report: {full_at: 0.8}", queue).contains("full_at is missing"));
}

#[test]
fn credential_headers_are_inherited_in_lower_case() {
    let named = "fallback: {credential_headers: [X-Customer]}";
    for (defaults, own) in [(named, ""), ("", named)] {
        assert_eq!(
            file(defaults, own)
                .service("a")
                .fallback
                .clone()
                .unwrap()
                .credential_headers,
            ["x-customer"]
        );
    }
}

#[test]
fn a_credential_or_a_wildcard_cannot_be_declared_harmless() {
    for (name, expected) in [
        ("Cookie", "it carries credentials"),
        ("x-b3-*", "wildcards are not supported"),
    ] {
        let error = refused("", &format!("fallback: {{harmless_headers: [{name}]}}"));
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn failure_statuses_are_error_statuses() {
    assert_eq!(
        changes("", "breaker: {failure_statuses: [403, 401]}"),
        ["+ services.a.breaker.failure_statuses: [401, 403]"]
    );
    let errors = refused("", "breaker: {failure_statuses: [200]}");
    assert!(errors.contains("breaker.failure_statuses"), "{errors}");
}

#[test]
fn a_first_byte_timeout_is_within_the_total_and_shows_in_a_diff() {
    let parse = |time: &str| {
        let route = format!("path: /a, timeouts: {{first_byte: {time}}}");
        Fleet::parse(&text("", "").replace("path: /a", &route), "f")
    };
    parse("2m").expect_err("too long");
    let [old, new] = ["0s", "3s"].map(|time| parse(time).expect("valid"));
    let changes = old.diff(&new, &Sight::All);
    assert!(changes[0].ends_with("first_byte: 0s → 3s"), "{changes:?}");
}

#[test]
fn a_route_name_is_a_word_that_is_unique_within_its_service_and_shows_in_a_diff() {
    let parse = |routes: &str| {
        let text = text("", "").replace("{path: /b}", "{path: /b, name: pay}");
        Fleet::parse(&text.replace("{path: /a}", routes), "f")
    };
    let [old, new] = ["{path: /a}", "{path: /a, name: pay}"].map(|one| parse(one).expect("valid"));
    let changes = old.diff(&new, &Sight::All);
    assert_eq!(changes, ["+ services.a.routes.[path /a].name: pay"]);
    let twice = "{path: /a, name: pay}, {path: /c, name: pay}";
    for (routes, why) in [
        (twice, "services.a.routes[0] already has the name pay"),
        ("{path: /a, name: ''}", "is not a route name"),
        ("{path: /a, name: 'id:0a1b'}", "is not a route name"),
        ("{path: /a, name: path_prefix /}", "is not a route name"),
    ] {
        let errors = parse(routes).expect_err(routes).to_string();
        assert!(errors.contains(why), "{errors}");
    }
}

#[test]
fn a_limit_per_endpoint_comes_with_a_queue() {
    let changes = changes("", "limits: {endpoint_concurrency: 1}").join("; ");
    for change in ["endpoint_concurrency: 1", "→ 100", "→ 2s"] {
        assert!(changes.contains(change), "{changes}");
    }
    refused("", "limits: {endpoint_concurrency: 0}");
}
