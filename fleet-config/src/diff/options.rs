//! Shows a service's options among its other settings, under the keys that the file has.

use std::collections::{BTreeMap, BTreeSet};

use super::{Shown, branch, leaf, list, list_settings, route};
use crate::{
    filters::Filters,
    model::Service,
    options::{FleetOptions, RouteOptions, ServiceOptions},
    sections::UNLIMITED,
    split,
    units::show_duration,
};

pub(super) fn add(options: &ServiceOptions, settings: &Service, service: &mut Shown) {
    // Every field by name, so that a new one cannot be forgotten here.
    let ServiceOptions {
        tuning,
        fixed_connect,
        fixed_max_queue,
        fixed_queue_timeout,
        wait_for_endpoint,
        requires,
        fleet_concurrency,
        load_report,
        drain,
        filters,
        own_headers: _,
        cors,
        affinity_cookie,
        retry_statuses,
        credential_headers,
        backends,
        routes,
    } = options;
    extend(Some(service), filters.show(&Filters::default()));
    extend(
        Some(service),
        affinity_cookie
            .as_ref()
            .map(|name| ("affinity", leaf(format_args!("cookie:{name}")))),
    );
    extend(
        part(service, "cors"),
        cors.iter().flat_map(|cors| cors.show()),
    );
    let statuses = (!retry_statuses.is_empty()).then(|| ("statuses", leaf(list(retry_statuses))));
    extend(part(service, "retry"), statuses);
    let names = (!credential_headers.is_empty())
        .then(|| ("credential_headers", leaf(list(credential_headers))));
    extend(part(service, "fallback"), names);
    for (region, backend) in backends {
        let shown = backend
            .show()
            .into_iter()
            .filter_map(|(key, shown)| Some((key, shown?)));
        extend(
            part(service, "backends").and_then(|all| part(all, region.as_str())),
            shown,
        );
    }
    for (of, options) in settings.routes.iter().zip(routes) {
        let shown = part(service, "routes").and_then(|all| part(all, &route(of).0));
        extend(shown, of_route(options, filters));
    }
    if let Some((limits, limit)) = section(service, "limits").zip(*fleet_concurrency) {
        limits.insert("fleet_concurrency".to_owned(), leaf(limit));
    }
    if let Some((parts, report)) = parts(service).zip(load_report.as_ref()) {
        let keys = [
            ("metric", leaf(&report.metric)),
            ("full_at", leaf(report.full_at)),
        ];
        parts.insert("load_report".to_owned(), branch(keys));
    }
    if let Some(parts) = parts(service).filter(|_| !requires.is_empty()) {
        parts.insert("requires".to_owned(), leaf(list(requires)));
    }
    let durations = [
        ("breaker", "latency_target", tuning.latency_target),
        ("timeouts", "wait_for_endpoint", *wait_for_endpoint),
        ("timeouts", "drain", *drain),
    ];
    for (name, key, value) in durations {
        if let Some((section, value)) = section(service, name).zip(value) {
            section.insert(key.to_owned(), leaf(show_duration(value)));
        }
    }
    let fixed = [
        ("breaker", "open_duration", tuning.fixed_open_duration),
        ("breaker", "half_open_max_trials", tuning.fixed_trials),
        ("breaker", "half_open_successes", tuning.fixed_successes),
        ("breaker", "min_request_volume", tuning.fixed_volume),
        ("timeouts", "connect", *fixed_connect),
        ("limits", "max_queue", *fixed_max_queue),
        ("limits", "queue_timeout", *fixed_queue_timeout),
    ];
    for (name, key, _) in fixed.into_iter().filter(|(.., fixed)| *fixed) {
        if let Some(shown) = section(service, name).and_then(|section| section.get_mut(key))
            && let Shown::Leaf(value) = shown
        {
            *shown = Shown::Fixed(std::mem::take(value));
        }
    }
}

/// What applies to a route's requests, inherited filters too, by key: `access.allow`, `[10.0.0.0/8]`.
pub fn route_settings(options: &RouteOptions) -> Vec<(String, String)> {
    list_settings(&branch(of_route(options, &Filters::default())))
}

/// A route's options, with the filters that it does not inherit.
fn of_route(options: &RouteOptions, inherited: &Filters) -> Vec<(&'static str, Shown)> {
    let RouteOptions {
        filters,
        redirect,
        respond,
        path_rewrite,
        timeouts,
        split,
        mirror,
        repeatable,
    } = options;
    let timeouts = timeouts.map(|timeouts| {
        let limit = |time| {
            leaf(if time == UNLIMITED {
                "none".to_owned()
            } else {
                show_duration(time)
            })
        };
        super::given([
            ("total", Some(limit(timeouts.total))),
            ("response_headers", Some(limit(timeouts.response_headers))),
            ("per_try", timeouts.per_try.map(limit)),
        ])
    });
    let own = [
        (
            "redirect",
            redirect.as_ref().map(|redirect| redirect.show()),
        ),
        ("respond", respond.as_ref().map(|respond| respond.show())),
        ("path_rewrite", path_rewrite.as_ref().map(leaf)),
        ("timeouts", timeouts),
        ("split", split::show(split)),
        ("mirror", split::show(mirror)),
        ("repeatable", repeatable.written().map(leaf)),
    ];
    let own = own
        .into_iter()
        .filter_map(|(key, shown)| Some((key, shown?)));
    own.chain(filters.show(inherited)).collect()
}

/// The line for services that changed places, where that can decide a tie of their routes.
pub(super) fn changed_order(old: &FleetOptions, new: &FleetOptions) -> Option<String> {
    let [old, new] = [(old, new), (new, old)].map(|(own, other)| {
        let other = BTreeSet::from_iter(other.route_order());
        Vec::from_iter(own.route_order().iter().filter(|name| other.contains(name)))
    });
    let (was, is) = old.iter().zip(&new).find(|(was, is)| was != is)?;
    Some(format!(
        "~ services: {is} now comes before {was}, and wins where their routes tie"
    ))
}

fn section<'a>(service: &'a mut Shown, name: &str) -> Option<&'a mut BTreeMap<String, Shown>> {
    parts(part(service, name)?)
}

fn part<'a>(shown: &'a mut Shown, name: &str) -> Option<&'a mut Shown> {
    parts(shown)?.get_mut(name)
}

fn extend(shown: Option<&mut Shown>, more: impl IntoIterator<Item = (&'static str, Shown)>) {
    if let Some(parts) = shown.and_then(parts) {
        parts.extend(more.into_iter().map(|(key, shown)| (key.to_owned(), shown)));
    }
}

fn parts(shown: &mut Shown) -> Option<&mut BTreeMap<String, Shown>> {
    match shown {
        Shown::Branch(parts) => Some(parts),
        Shown::Leaf(_) | Shown::Fixed(_) | Shown::Secret(_) => None,
    }
}
