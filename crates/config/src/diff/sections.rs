//! Formats each section of a service's settings, for diffs and listings.

use std::{ops::RangeInclusive, path::PathBuf};

use fleet_rules::moves::Interchangeable;
use fleet_rules::policy::{BreakerPolicy, Mode};

use super::{Shown, branch, given, leaf, list};
use crate::{
    sections::{PRIORITIES, PROTOCOLS},
    settings::{
        Ejection, Failover, FailoverMode, Fallback, HealthCheck, Limits, Priority, PriorityRule,
        Probe, Quota, RequestKey, Retry, Timeouts, UpstreamProtocol, UpstreamTls,
    },
    units::{show_bytes, show_duration, show_share},
    values::GRPC_CODES,
};

pub(super) fn timeouts(timeouts: &Timeouts) -> Shown {
    let per_try = timeouts
        .per_try
        .map(|per_try| ("per_try", leaf(show_duration(per_try))));
    let always = [
        ("connect", leaf(show_duration(timeouts.connect))),
        (
            "response_headers",
            leaf(show_duration(timeouts.response_headers)),
        ),
        ("total", leaf(show_duration(timeouts.total))),
    ];
    branch(always.into_iter().chain(per_try))
}

pub(super) fn breaker(policy: &BreakerPolicy) -> Shown {
    // Destructure every field, so that adding a breaker setting without showing it here is a
    // compile error.
    let BreakerPolicy {
        mode,
        failure_rate_threshold,
        overload_rate_threshold,
        overload_throttle,
        slow_call_rate_threshold,
        slow_call_duration,
        min_request_volume,
        window,
        open_duration,
        max_open_duration,
        half_open_max_trials,
        half_open_successes,
        ramp_duration,
        quorum,
        min_coverage,
        slow_call_factor,
        when_alone,
        // `trial_timeout` is left out of diffs and listings, because it is derived from
        // `timeouts.total`.
        trial_timeout: _,
        // `is_alone` is left out of diffs and listings, because it is not a setting. It records at
        // run time that no other region can take the backend's traffic.
        is_alone: _,
        has_waiting_standby: _,
        // The calling code adds these two.
        latency_target: _,
        explicit: _,
    } = policy;
    // Some breaker settings have a second default, which applies while no other region can take the
    // backend's traffic. Show both values if they differ.
    let either = |always: String, alone: String| {
        if always == alone {
            leaf(always)
        } else {
            leaf(format!(
                "{always} ({alone} while no other region can serve)"
            ))
        }
    };
    let either_duration = |always, alone| either(show_duration(always), show_duration(alone));
    let mode = match mode {
        Mode::Enforce => "ENFORCE",
        Mode::Shadow => "SHADOW",
        Mode::ForcedOpen => "FORCED_OPEN",
        Mode::ForcedClosed => "FORCED_CLOSED",
        Mode::Disabled => "DISABLED",
    };
    let slow = slow_call_duration.map(|slow| ("slow_call_duration", leaf(show_duration(slow))));
    let always = [
        ("mode", leaf(mode)),
        (
            "failure_rate_threshold",
            either(
                show_share(*failure_rate_threshold),
                show_share(when_alone.failure_rate_threshold),
            ),
        ),
        (
            "overload_rate_threshold",
            leaf(show_share(*overload_rate_threshold)),
        ),
        (
            "slow_call_rate_threshold",
            leaf(show_share(*slow_call_rate_threshold)),
        ),
        ("overload_throttle", leaf(overload_throttle)),
        ("min_request_volume", leaf(min_request_volume)),
        ("window", leaf(show_duration(*window))),
        ("slow_call_factor", leaf(slow_call_factor)),
        (
            "open_duration",
            either_duration(*open_duration, when_alone.open_duration),
        ),
        ("max_open_duration", leaf(show_duration(*max_open_duration))),
        ("half_open_max_trials", leaf(half_open_max_trials)),
        ("half_open_successes", leaf(half_open_successes)),
        (
            "ramp_duration",
            either_duration(*ramp_duration, when_alone.ramp_duration),
        ),
        ("quorum", leaf(show_share(*quorum))),
        ("min_coverage", leaf(show_share(*min_coverage))),
    ];
    branch(always.into_iter().chain(slow))
}

pub(super) fn limits(limits: &Limits) -> Shown {
    branch([
        ("max_concurrency", leaf(limits.max_concurrency)),
        ("max_queue", leaf(limits.max_queue)),
        ("queue_timeout", leaf(show_duration(limits.queue_timeout))),
        ("max_connections", leaf(limits.max_connections)),
    ])
}

pub(super) fn protocol(protocol: UpstreamProtocol) -> &'static str {
    let found = PROTOCOLS.iter().find(|(_, value)| *value == protocol);
    found.map_or("", |(word, _)| word)
}

pub(super) fn tls(tls: &UpstreamTls) -> Shown {
    let file = |path: &PathBuf| leaf(path.display());
    let pair = tls.client.as_ref();
    let parts = [
        ("server_name", tls.server_name.as_ref().map(leaf)),
        ("ca_file", tls.ca_file.as_ref().map(file)),
        ("cert_file", pair.map(|pair| file(&pair.cert_file))),
        ("key_file", pair.map(|pair| file(&pair.key_file))),
    ];
    given(parts)
}

pub(super) fn ejection(ejection: &Ejection) -> Shown {
    branch([
        ("consecutive_failures", leaf(ejection.consecutive_failures)),
        (
            "base_ejection_time",
            leaf(show_duration(ejection.base_ejection_time)),
        ),
        ("max_ejection", leaf(show_share(ejection.max_ejection))),
    ])
}

pub(super) fn priority(rule: &PriorityRule) -> Shown {
    let header = rule.header.as_ref().map(|header| ("header", leaf(header)));
    let shed_key = rule
        .shed_key
        .as_ref()
        .map(|key| ("shed_key", request_key(key)));
    let default = ("default", leaf(word(rule.default)));
    branch([default].into_iter().chain(header).chain(shed_key))
}

pub(super) fn word(priority: Priority) -> &'static str {
    let found = PRIORITIES.iter().find(|(_, value)| *value == priority);
    found.map_or("UNSPECIFIED", |(word, _)| word)
}

fn request_key(key: &RequestKey) -> Shown {
    match key {
        _ if key.is_client_address() => leaf("client_address"),
        RequestKey::Header(name) => leaf(format_args!("header:{name}")),
    }
}

pub(super) fn retry(retry: &Retry) -> Shown {
    let name = |code: &u8| GRPC_CODES.get(usize::from(*code).wrapping_sub(1));
    let codes: Vec<_> = retry.grpc_codes.iter().filter_map(name).collect();
    branch([
        ("max_retries", leaf(retry.max_retries)),
        ("budget_percent", leaf(retry.budget_percent)),
        ("base_backoff", leaf(show_duration(retry.base_backoff))),
        ("grpc_codes", leaf(list(&codes))),
    ])
}

pub(super) fn throttle(throttle: &Quota) -> Shown {
    let key = throttle.key.as_ref().map(|key| ("key", request_key(key)));
    let always = [
        ("rate", leaf(throttle.rate)),
        ("burst", leaf(throttle.burst)),
    ];
    branch(always.into_iter().chain(key))
}

pub(super) fn fallback(fallback: &Fallback) -> Shown {
    branch([
        ("serve_fresh", leaf(fallback.serve_fresh)),
        (
            "stale_if_error",
            leaf(show_duration(fallback.stale_if_error)),
        ),
        (
            "max_entry_bytes",
            leaf(show_bytes(fallback.max_entry_bytes)),
        ),
    ])
}

pub(super) fn failover(failover: &Failover, interchangeable: Interchangeable) -> Shown {
    let mode = match failover.mode {
        FailoverMode::Automatic => "automatic",
        FailoverMode::Manual => "manual",
    };
    branch([
        ("mode", leaf(mode)),
        (
            "target_utilization",
            leaf(show_share(failover.target_utilization)),
        ),
        (
            "failback_percent_per_second",
            leaf(failover.failback_percent_per_second),
        ),
        (
            "interchangeable",
            leaf(crate::interchangeable::written(interchangeable)),
        ),
    ])
}

pub(super) fn health_check(check: &HealthCheck) -> Shown {
    role_check(check).with([
        ("rise", leaf(check.rise)),
        ("probers_per_pop", leaf(check.probers_per_pop)),
    ])
}

pub(super) fn role_check(check: &HealthCheck) -> Shown {
    let (protocol, asked) = match &check.probe {
        Probe::Http { path } => ("http", ("path", leaf(path))),
        Probe::Grpc { service } => ("grpc", ("grpc_service", leaf(service))),
    };
    let host = check.host.as_ref().map(|host| ("host", leaf(host)));
    let field = |(name, value): &(String, String)| format!("{name}: {value}");
    let headers: Vec<_> = check.headers.iter().map(field).collect();
    let always = [
        ("protocol", leaf(protocol)),
        asked,
        ("headers", leaf(list(&headers))),
        ("expected_status", leaf(statuses(&check.expected_status))),
        ("interval", leaf(show_duration(check.interval))),
        ("timeout", leaf(show_duration(check.timeout))),
        ("fall", leaf(check.fall)),
    ];
    branch(always.into_iter().chain(host)).and("port", check.port.map(leaf))
}

fn statuses(ranges: &[RangeInclusive<u16>]) -> String {
    let range = |range: &RangeInclusive<u16>| match (range.start(), range.end()) {
        (first, last) if first == last => first.to_string(),
        (first, last) => format!("{first}-{last}"),
    };
    list(&ranges.iter().map(range).collect::<Vec<_>>())
}
