//! Changes from one fleet to another, one line each.

mod options;

pub use self::options::route_settings;
use std::{collections::BTreeMap, ops::RangeInclusive, path::PathBuf};

use breaker_core::policy::{BreakerPolicy, Mode};

use crate::{
    cors,
    model::{Backend, FleetConfig, Route, Service},
    options::{FleetFile, FleetOptions},
    secrets,
    sections::{PRIORITIES, PROTOCOLS},
    settings::{
        Ejection, Failover, FailoverMode, Fallback, HealthCheck, Limits, Priority, PriorityRule,
        Probe, Quota, RequestKey, Retry, Timeouts, UpstreamProtocol, UpstreamTls,
    },
    units::{show_bytes, show_duration, show_share},
    values::GRPC_CODES,
};

/// What `new` adds to (`+`), removes from (`-`) and changes in (`~`) `old`, by key:
/// `~ services.pay.breaker.open_duration: 30s → 2s`. Empty if they mean the same,
/// however they are written. Secrets are hidden.
pub fn diff(old: &FleetConfig, new: &FleetConfig) -> Vec<String> {
    let none = FleetOptions::default();
    diff_with_options((old, &none), (new, &none))
}

/// As [`diff`], with the changes of options.
pub fn diff_with_options(
    old: (&FleetConfig, &FleetOptions),
    new: (&FleetConfig, &FleetOptions),
) -> Vec<String> {
    let mut lines = Vec::new();
    compare("", &fleet(old.0, old.1), &fleet(new.0, new.1), &mut lines);
    lines.extend(options::changed_order(old.1, new.1));
    secrets::hide_in_diff(&mut lines, [old.0, new.0]);
    lines
}

/// Every setting that has a value, defaults too: `services.pay.breaker.open_duration`, `30s`.
/// What is off or not limited has none, such as `throttle` or `capacity_rps`.
pub fn settings(config: &FleetConfig) -> Vec<(String, String)> {
    settings_with_options(config.clone().into())
}

/// As [`settings`], with the options.
pub fn settings_with_options(file: FleetFile) -> Vec<(String, String)> {
    let FleetFile {
        mut config,
        options,
    } = file;
    for service in config.services.values_mut() {
        service.failover.get_or_insert_default();
    }
    list_settings(&Shown::Branch(fleet(&config, &options)))
}

/// By key, each with its value.
pub(crate) fn list_settings(shown: &Shown) -> Vec<(String, String)> {
    let mut all = Vec::new();
    add_settings("", shown, &mut all);
    all
}

fn add_settings(path: &str, shown: &Shown, all: &mut Vec<(String, String)>) {
    match shown {
        Shown::Branch(parts) => {
            for (key, shown) in parts {
                add_settings(&join(path, key), shown, all);
            }
        }
        Shown::Leaf(value) | Shown::Fixed(value) => all.push((path.to_owned(), value.clone())),
        Shown::Secret(_) => all.push((path.to_owned(), secrets::HIDDEN.to_owned())),
    }
}

fn join(path: &str, key: &str) -> String {
    match path {
        "" => key.to_owned(),
        path => format!("{path}.{key}"),
    }
}

/// A setting as shown.
#[derive(PartialEq)]
pub(crate) enum Shown {
    Leaf(String),
    /// Set by the file, which changes its effect even where the value is the default.
    Fixed(String),
    /// Compared, and never printed.
    Secret(String),
    Branch(BTreeMap<String, Shown>),
}

fn compare(
    path: &str,
    old: &BTreeMap<String, Shown>,
    new: &BTreeMap<String, Shown>,
    lines: &mut Vec<String>,
) {
    let mut keys: Vec<_> = old.keys().chain(new.keys()).collect();
    keys.sort_unstable();
    keys.dedup();
    for key in keys {
        let path = join(path, key);
        match (old.get(key), new.get(key)) {
            (Some(Shown::Branch(old)), Some(Shown::Branch(new))) => compare(&path, old, new, lines),
            (Some(old), Some(new)) if old == new => {}
            (Some(Shown::Leaf(old)), Some(Shown::Fixed(new))) if old == new => {
                lines.push(format!("~ {path}: {old} (default) → {new}"));
            }
            (Some(Shown::Fixed(old)), Some(Shown::Leaf(new))) if old == new => {
                lines.push(format!("~ {path}: {old} → {new} (default)"));
            }
            (
                Some(Shown::Leaf(old) | Shown::Fixed(old)),
                Some(Shown::Leaf(new) | Shown::Fixed(new)),
            ) => {
                lines.push(format!("~ {path}: {old} → {new}"));
            }
            (Some(Shown::Secret(_)), Some(Shown::Secret(_))) => {
                lines.push(format!("~ {path}: {0} → {0}", secrets::HIDDEN));
            }
            (old, new) => {
                lines.extend(old.map(|old| line('-', &path, old)));
                lines.extend(new.map(|new| line('+', &path, new)));
            }
        }
    }
}

fn line(sign: char, path: &str, shown: &Shown) -> String {
    match shown {
        Shown::Leaf(value) | Shown::Fixed(value) => format!("{sign} {path}: {value}"),
        Shown::Secret(_) => format!("{sign} {path}: {}", secrets::HIDDEN),
        Shown::Branch(_) => format!("{sign} {path}"),
    }
}

pub(crate) fn branch<K: ToString>(entries: impl IntoIterator<Item = (K, Shown)>) -> Shown {
    // `collect` would compile a sort for each caller.
    let mut branch = BTreeMap::new();
    for (key, shown) in entries {
        branch.insert(key.to_string(), shown);
    }
    Shown::Branch(branch)
}

/// A branch of the entries that have a value.
pub(crate) fn given<const N: usize>(entries: [(&str, Option<Shown>); N]) -> Shown {
    branch(
        entries
            .into_iter()
            .filter_map(|(key, shown)| Some((key, shown?))),
    )
}

pub(crate) fn leaf(value: impl ToString) -> Shown {
    Shown::Leaf(value.to_string())
}

pub(crate) fn list<T: ToString>(items: &[T]) -> String {
    let items: Vec<_> = items.iter().map(ToString::to_string).collect();
    format!("[{}]", items.join(", "))
}

fn fleet(config: &FleetConfig, options: &FleetOptions) -> BTreeMap<String, Shown> {
    let pops = config.pops.iter().map(|(name, pop)| {
        (
            name,
            branch([("region_order", leaf(list(&pop.region_order)))]),
        )
    });
    let services = config.services.iter().map(|(name, settings)| {
        let mut shown = service(settings);
        options::add(options.of(name.as_str()), settings, &mut shown);
        (name, shown)
    });
    let parts = [("pops", branch(pops)), ("services", branch(services))];
    parts.map(|(key, shown)| (key.to_owned(), shown)).into()
}

fn service(service: &Service) -> Shown {
    let tls = (service.tls != UpstreamTls::default()).then(|| tls(&service.tls));
    let optional = [
        ("tls", tls),
        ("host_header", service.host_header.as_ref().map(leaf)),
        ("affinity", service.affinity.as_ref().map(leaf)),
        ("retry", service.retry.as_ref().map(retry)),
        ("throttle", service.throttle.as_ref().map(throttle)),
        ("fallback", service.fallback.as_ref().map(fallback)),
        ("cors", service.cors.as_ref().map(cors::show)),
        ("failover", service.failover.as_ref().map(failover)),
        (
            "health_check",
            service.health_check.as_ref().map(health_check),
        ),
    ];
    let optional = optional
        .into_iter()
        .filter_map(|(key, shown)| Some((key, shown?)));
    let backends = service
        .backends
        .iter()
        .map(|(region, b)| (region, backend(b)));
    let always = [
        ("routes", branch(service.routes.iter().map(route))),
        ("backends", branch(backends)),
        ("timeouts", timeouts(&service.timeouts)),
        ("breaker", breaker(&service.breaker)),
        ("limits", limits(&service.limits)),
        ("protocol", leaf(protocol(service.protocol))),
        ("preserve_header_case", leaf(service.preserve_header_case)),
        ("upgrades", leaf(list(&service.upgrades))),
        ("ejection", ejection(&service.ejection)),
        ("priority", priority(&service.priority)),
    ];
    branch(always.into_iter().chain(optional))
}

/// Routes have no names, so their conditions identify them.
fn route(route: &Route) -> (String, Shown) {
    let mut key = route.path.to_string();
    if !route.hosts.is_empty() {
        key += &format!(" hosts {}", list(&route.hosts));
    }
    if !route.methods.is_empty() {
        key += &format!(" methods {}", list(&route.methods));
    }
    for (name, value) in &route.headers {
        key += &format!(" {name}={value:?}");
    }
    let parts = [
        ("normalize_path", Some(leaf(route.normalize_path))),
        ("priority", route.priority.map(|p| leaf(word(p)))),
        (
            "max_request_bytes",
            route.max_request_bytes.map(|b| leaf(show_bytes(b))),
        ),
        ("prefix_rewrite", route.prefix_rewrite.as_ref().map(leaf)),
    ];
    (format!("[{key}]"), given(parts))
}

fn backend(backend: &Backend) -> Shown {
    let capacity = backend.capacity_rps.map(|rps| ("capacity_rps", leaf(rps)));
    let endpoints = ("endpoints", leaf(list(&backend.endpoints)));
    let host = backend.host_header.as_ref();
    let host = host.map(|host| ("host_header", leaf(host)));
    let path = backend.path.as_ref().map(|path| ("path", leaf(path)));
    let optional = capacity.into_iter().chain(host).chain(path);
    branch([endpoints].into_iter().chain(optional))
}

fn timeouts(timeouts: &Timeouts) -> Shown {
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

fn breaker(policy: &BreakerPolicy) -> Shown {
    // Every field by name, so that a new one cannot be forgotten here.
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
        // Follows from timeouts.total.
        trial_timeout: _,
        // Follows from the other regions.
        is_alone: _,
    } = policy;
    // Without a setting in the file, another value holds while no other region can serve.
    let either = |always: String, alone: String| match always == alone {
        true => leaf(always),
        false => leaf(format!(
            "{always} ({alone} while no other region can serve)"
        )),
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

fn limits(limits: &Limits) -> Shown {
    branch([
        ("max_concurrency", leaf(limits.max_concurrency)),
        ("max_queue", leaf(limits.max_queue)),
        ("queue_timeout", leaf(show_duration(limits.queue_timeout))),
        ("max_connections", leaf(limits.max_connections)),
    ])
}

fn protocol(protocol: UpstreamProtocol) -> &'static str {
    let found = PROTOCOLS.iter().find(|(_, value)| *value == protocol);
    found.map_or("", |(word, _)| word)
}

fn tls(tls: &UpstreamTls) -> Shown {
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

fn ejection(ejection: &Ejection) -> Shown {
    branch([
        ("consecutive_failures", leaf(ejection.consecutive_failures)),
        (
            "base_ejection_time",
            leaf(show_duration(ejection.base_ejection_time)),
        ),
        ("max_ejection", leaf(show_share(ejection.max_ejection))),
    ])
}

fn priority(rule: &PriorityRule) -> Shown {
    let header = rule.header.as_ref().map(|header| ("header", leaf(header)));
    let shed_key = rule
        .shed_key
        .as_ref()
        .map(|key| ("shed_key", request_key(key)));
    let default = ("default", leaf(word(rule.default)));
    branch([default].into_iter().chain(header).chain(shed_key))
}

fn word(priority: Priority) -> &'static str {
    let found = PRIORITIES.iter().find(|(_, value)| *value == priority);
    found.map_or("UNSPECIFIED", |(word, _)| word)
}

fn request_key(key: &RequestKey) -> Shown {
    match key {
        _ if key.is_client_address() => leaf("client_address"),
        RequestKey::Header(name) => leaf(format_args!("header:{name}")),
    }
}

fn retry(retry: &Retry) -> Shown {
    let name = |code: &u8| GRPC_CODES.get(usize::from(*code).wrapping_sub(1));
    let codes: Vec<_> = retry.grpc_codes.iter().filter_map(name).collect();
    branch([
        ("max_retries", leaf(retry.max_retries)),
        ("budget_percent", leaf(retry.budget_percent)),
        ("base_backoff", leaf(show_duration(retry.base_backoff))),
        ("grpc_codes", leaf(list(&codes))),
    ])
}

fn throttle(throttle: &Quota) -> Shown {
    let key = throttle.key.as_ref().map(|key| ("key", request_key(key)));
    let always = [
        ("rate", leaf(throttle.rate)),
        ("burst", leaf(throttle.burst)),
    ];
    branch(always.into_iter().chain(key))
}

fn fallback(fallback: &Fallback) -> Shown {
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

fn failover(failover: &Failover) -> Shown {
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
    ])
}

fn health_check(check: &HealthCheck) -> Shown {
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
        ("rise", leaf(check.rise)),
        ("fall", leaf(check.fall)),
        ("probers_per_pop", leaf(check.probers_per_pop)),
    ];
    branch(always.into_iter().chain(host))
}

fn statuses(ranges: &[RangeInclusive<u16>]) -> String {
    let range = |range: &RangeInclusive<u16>| match (range.start(), range.end()) {
        (first, last) if first == last => first.to_string(),
        (first, last) => format!("{first}-{last}"),
    };
    list(&ranges.iter().map(range).collect::<Vec<_>>())
}
