//! Formats a service for diffs and listings, using the same keys as the fleet file.

use std::time::Duration;

use super::{Shown, branch, given, leaf, list, list_settings, sections};
use crate::{
    cors,
    filters::Filters,
    model::{Backend, Route, SameSite, Service},
    secrets::{self, Sight},
    sections::UNLIMITED,
    settings::UpstreamTls,
    split,
    units::{show_bytes, show_duration},
};

pub(super) fn show(service: &Service, sight: &Sight) -> Shown {
    // Destructure every field, so that adding a service setting without showing it here is a
    // compile error.
    let Service {
        owner,
        gateway_bypass,
        routes,
        backends,
        timeouts,
        fixed_connect,
        wait_for_endpoint,
        drain,
        breaker,
        failure_statuses,
        limits,
        fixed_max_queue,
        fixed_queue_timeout,
        fleet_concurrency,
        endpoint_concurrency,
        load_report,
        protocol,
        host_header,
        preserve_header_case,
        tls,
        upgrades,
        fixed_upgrades,
        ejection,
        affinity,
        affinity_same_site,
        priority,
        trusted_callers,
        retry,
        fixed_max_retries,
        retry_statuses,
        quota,
        fallback,
        credential_headers,
        harmless_headers,
        cors,
        cors_answers,
        failover,
        interchangeable,
        primary,
        role_check,
        health_check,
        skips_connection_checks,
        requires,
        filters,
        own_headers: _,
    } = service;
    let time = |time: Option<Duration>| time.map(|time| leaf(show_duration(time)));
    let timeouts = sections::timeouts(timeouts)
        .and("wait_for_endpoint", time(*wait_for_endpoint))
        .and("drain", time(*drain))
        .fixed("connect", *fixed_connect);
    let breaker = sections::breaker(breaker)
        .and("latency_target", time(breaker.latency_target))
        .and("failure_statuses", any(failure_statuses))
        .fixed("open_duration", breaker.explicit.open_duration)
        .fixed("half_open_max_trials", breaker.explicit.trials)
        .fixed("half_open_successes", breaker.explicit.successes)
        .fixed("min_request_volume", breaker.explicit.volume);
    let limits = sections::limits(limits)
        .and("fleet_concurrency", fleet_concurrency.map(leaf))
        .and("endpoint_concurrency", endpoint_concurrency.map(leaf))
        .fixed("max_queue", *fixed_max_queue)
        .fixed("queue_timeout", *fixed_queue_timeout);
    let trusted = trusted_callers.iter();
    let trusted = Vec::from_iter(trusted.map(|one| format!("{}/{}", one.address, one.prefix)));
    let priority = sections::priority(priority).and("trusted_callers", any(&trusted));
    let is_visible = sight.includes(owner.as_deref());
    let routes = routes.iter().enumerate().map(|(index, route)| {
        let shown = show_route(route, filters, is_visible);
        if is_visible || route.matches_everything() {
            return (route_key(route), shown);
        }
        let title = route.name.clone().unwrap_or_else(|| index.to_string());
        (
            route_key(route),
            Shown::Titled(format!("[{title}]"), shown.into()),
        )
    });
    let backends = backends
        .iter()
        .map(|(region, backend)| (region, show_backend(backend)));
    let retry = retry.as_ref().map(|retry| {
        sections::retry(retry)
            .and("statuses", any(retry_statuses))
            .fixed("max_retries", *fixed_max_retries)
    });
    let fallback = fallback.as_ref().map(|kept| {
        sections::fallback(kept)
            .and("credential_headers", any(credential_headers))
            .and("harmless_headers", any(harmless_headers))
    });
    let cors = cors
        .as_ref()
        .map(|cors| cors::show(cors).with(cors_answers.iter().flat_map(|all| all.show())));
    let load_report = load_report.as_ref().map(|report| {
        branch([
            ("metric", leaf(&report.metric)),
            ("full_at", leaf(report.full_at)),
        ])
    });
    branch([
        ("routes", branch(routes)),
        ("backends", branch(backends)),
        ("timeouts", timeouts),
        ("breaker", breaker),
        ("limits", limits),
        ("protocol", leaf(sections::protocol(*protocol))),
        ("preserve_header_case", leaf(preserve_header_case)),
        ("check_connections", leaf(!skips_connection_checks)),
        ("upgrades", leaf(list(upgrades))),
        ("ejection", sections::ejection(ejection)),
        ("priority", priority),
    ])
    .fixed("upgrades", *fixed_upgrades && upgrades.is_empty())
    .with(filters.show(&Filters::default()))
    .and("gateway_bypass", gateway_bypass.then(|| leaf(true)))
    .and("owner", owner.as_ref().map(leaf))
    .and(
        "tls",
        (*tls != UpstreamTls::default()).then(|| sections::tls(tls)),
    )
    .and("host_header", host_header.as_ref().map(leaf))
    .and("affinity", affinity.as_ref().map(leaf))
    .and(
        "affinity_same_site",
        (*affinity_same_site == SameSite::None).then(|| leaf("none")),
    )
    .and("retry", retry)
    .and("throttle", quota.as_ref().map(sections::throttle))
    .and("fallback", fallback)
    .and("cors", cors)
    .and(
        "failover",
        failover.as_ref().map(|failover| {
            sections::failover(failover, *interchangeable)
                .and("primary", primary.as_ref().map(leaf))
                .and("role_check", role_check.as_ref().map(sections::role_check))
        }),
    )
    .and(
        "health_check",
        health_check.as_ref().map(sections::health_check),
    )
    .and("load_report", load_report)
    .and("requires", any(requires))
}

fn any<T: ToString>(items: &[T]) -> Option<Shown> {
    (!items.is_empty()).then(|| leaf(list(items)))
}

/// Returns the key that identifies a route in a diff. A name is optional, so the key consists of
/// the route's match conditions.
pub(super) fn route_key(route: &Route) -> String {
    format!("[{}]", conditions(route))
}

fn conditions(route: &Route) -> String {
    let mut key = route.path.to_string();
    if !route.hosts.is_empty() {
        key += &format!(" hosts {}", list(&route.hosts));
    }
    if !route.methods.is_empty() {
        key += &format!(" methods {}", list(&route.methods));
    }
    for (mark, conditions) in [("?", &route.query), ("", &route.headers)] {
        key.extend(
            conditions
                .iter()
                .map(|(name, value)| format!(" {mark}{name}={value:?}")),
        );
    }
    key
}

/// Formats a route's settings. Its paths and its fixed response are secret unless it `is_visible`.
pub(super) fn show_route(route: &Route, inherited: &Filters, is_visible: bool) -> Shown {
    let mut shown = actions(route, inherited);
    if !is_visible {
        shown.hide(&secrets::PATH_KEYS);
        shown.hide(&["body"]);
    }
    let opens = route.has_own_access
        && !route.is_implied
        && route.filters.access.is_none()
        && inherited.access.is_none();
    shown
        .and("access", opens.then(|| leaf("none")))
        .with([("normalize_path", leaf(route.normalize_path))])
        .fixed("normalize_path", route.fixed_normalize_path)
        .and("name", route.name.as_ref().map(leaf))
        .and("priority", route.priority.map(sections::word).map(leaf))
        .and(
            "max_request_bytes",
            route.max_request_bytes.map(show_bytes).map(leaf),
        )
}

impl Route {
    /// Returns the settings that apply to this route's requests, including inherited filters, as
    /// pairs such as (`access.allow`, `[10.0.0.0/8]`).
    pub fn settings(&self) -> Vec<(String, String)> {
        list_settings(&actions(self, &Filters::default()))
    }
}

/// Formats the settings that say what a route does with its requests, such as redirects, rewrites
/// and timeouts. Filters whose value is the same as in `inherited` are left out.
fn actions(route: &Route, inherited: &Filters) -> Shown {
    let timeouts = route.timeouts.map(|timeouts| {
        let limit = |time| {
            leaf(if time == UNLIMITED {
                "none".to_owned()
            } else {
                show_duration(time)
            })
        };
        given([
            ("total", Some(limit(timeouts.total))),
            ("response_headers", Some(limit(timeouts.response_headers))),
            ("per_try", timeouts.per_try.map(limit)),
            ("first_byte", route.first_byte.map(limit)),
        ])
    });
    given([
        ("redirect", route.redirect.as_ref().map(|to| to.show())),
        ("respond", route.respond.as_ref().map(|with| with.show())),
        ("prefix_rewrite", route.prefix_rewrite.as_ref().map(leaf)),
        ("path_rewrite", route.path_rewrite.as_ref().map(leaf)),
        ("timeouts", timeouts),
        ("split", split::show(&route.split)),
        ("mirror", split::show(&route.mirror)),
        ("mirror_writes", route.mirror_writes.then(|| leaf(true))),
        ("repeatable", route.repeatable.written().map(leaf)),
        ("long_poll", route.long_poll.map(leaf)),
    ])
    .with(route.filters.show(inherited))
}

fn show_backend(backend: &Backend) -> Shown {
    given(backend.show_discovery())
        .and("endpoints", any(&backend.endpoints))
        .and("role_check_endpoints", any(&backend.role_check_endpoints))
        .and("capacity_rps", backend.capacity_rps.map(leaf))
        .and("host_header", backend.host_header.as_ref().map(leaf))
        .and("path", backend.path.as_ref().map(leaf))
        .and(
            "scheme",
            backend.srv.as_ref().map(|_| leaf(backend.srv_scheme)),
        )
        .and(
            "request_headers",
            (!backend.request_headers.is_empty()).then(|| backend.request_headers.show(true)),
        )
}
