//! Exports the statistics by endpoint and by route. Every replica has those of the whole fleet.
//!
//! Routes come from the fleet file, so each has its own series, under a label that reveals none of
//! its conditions. Addresses come and go with their pods, so only a few of each backend are
//! exported, and as gauges.

use std::{collections::BTreeMap, time::Duration};

use fleet_config::secrets::Sight;
use metrics_export::{Families, Labels};
use rampmeter_api::v1::{self, EndpointState as State};

use super::{of_region, with};
use crate::{
    plane::Plane,
    reporting::traffic::{Reader, code},
};

/// The maximum number of a backend's endpoints that have their own series.
const MAX_ADDRESSES: usize = 20;

const ROUTE: [&str; 3] = ["service", "route", "method"];

pub(super) fn add(plane: &Plane, all: &mut Families) {
    let fleet = plane.config();
    let fleet = fleet.as_deref();
    let reader = fleet.map(|fleet| Reader::new(plane, fleet));
    let help = "Connected agents of the whole fleet whose requests the endpoint and route metrics \
         lack: Envoy and HAProxy.";
    all.gauge("rampmeter_control_agents_unreporting", help)
        .set(reader.as_ref().map_or(0, Reader::unreporting_agents));
    let (mut endpoints, mut routes) = (Vec::new(), Vec::new());
    if let (Some(fleet), Some(reader)) = (fleet, &reader) {
        endpoints.extend(fleet.backends().map(|(name, ..)| reader.endpoints(name)));
        let services = fleet.file.services.keys();
        routes.extend(services.flat_map(|name| reader.routes(name.as_str(), &Sight::PUBLIC)));
    }
    add_states(&endpoints, all);
    add_addresses(&Vec::from_iter(endpoints.into_iter().flat_map(few)), all);
    add_totals(plane, reader.as_ref(), all);
    routes.retain(|row| row.route.is_empty() || !row.label.is_empty());
    let latencies = routes.iter().flat_map(|row| {
        let labels = Labels::of([&row.service, &row.label, &row.method]);
        percentiles(labels, row.statistics.as_ref())
    });
    let help = "Recent wait for the route's response headers, at the 50th and 99th percentile.";
    all.gauge("rampmeter_control_route_latency_seconds", help)
        .by(&[&ROUTE[..], &["percentile"]].concat(), latencies);
}

fn add_states(backends: &[Vec<v1::EndpointRow>], all: &mut Families) {
    let mut counts = BTreeMap::<_, u32>::new();
    for row in backends.iter().flatten() {
        *counts.entry((&row.backend, word(row.state()))).or_default() += 1;
    }
    let counts = counts.into_iter().filter_map(|((backend, state), count)| {
        let (service, region) = backend.split_once('/')?;
        Some((of_region(service, region).and(state), count))
    });
    let help = "Endpoints of the backend in each state. Absent for a state without endpoints.";
    all.gauge("rampmeter_control_backend_endpoints", help)
        .by(&with(&["state"]), counts);
}

/// Returns the endpoints that get their own series: those in trouble, worst first, and then others
/// by address. Ranking the others too would replace their series at every scrape.
fn few(mut rows: Vec<v1::EndpointRow>) -> Vec<v1::EndpointRow> {
    rows.sort_by_cached_key(|row| {
        let is_ordinary = matches!(row.state(), State::Active | State::Idle | State::Unknown);
        is_ordinary.then(|| row.address.clone())
    });
    rows.truncate(MAX_ADDRESSES);
    rows
}

fn add_addresses(rows: &[v1::EndpointRow], all: &mut Families) {
    let rows = Vec::from_iter(rows.iter().filter_map(|row| {
        let (service, region) = row.backend.split_once('/')?;
        let labels = Labels::of([service, region, region, &row.backend, &row.address]);
        Some((labels, row.state(), row.statistics.as_ref()))
    }));
    let states = rows.iter();
    let states = states.map(|(labels, state, _)| (labels.and(word(*state)), true));
    let help = "The endpoint's current state, with the value 1.";
    all.gauge("rampmeter_control_endpoint_state", help)
        .by(&with(&["address", "state"]), states);
    let used = || {
        let rows = rows.iter();
        rows.filter_map(|(labels, _, statistics)| Some((labels.clone(), (*statistics)?)))
    };
    let rates = used().map(|(labels, of)| (labels, of.requests_per_second));
    let help = "Recent requests per second to the endpoint, including retries.";
    all.gauge("rampmeter_control_endpoint_requests_per_second", help)
        .by(&with(&["address"]), rates);
    let failures = used().map(|(labels, of)| (labels, of.failure_rate));
    let help = "Share of the endpoint's recent requests that failed or got an overload response.";
    all.gauge("rampmeter_control_endpoint_failure_ratio", help)
        .by(&with(&["address"]), failures);
    let latencies = used().flat_map(|(labels, of)| percentiles(labels, Some(of)));
    let help = "Recent wait for the endpoint's response headers, at the 50th and 99th percentile.";
    all.gauge("rampmeter_control_endpoint_latency_seconds", help)
        .by(&with(&["address", "percentile"]), latencies);
}

fn add_totals(plane: &Plane, reader: Option<&Reader<'_>>, all: &mut Families) {
    let (mut requests, mut failures) = (Vec::new(), Vec::new());
    for (service, routes) in &plane.traffic.totals() {
        let known = reader.map(|reader| reader.route_labels(service));
        let known = known.unwrap_or_default();
        for ((key, method), total) in routes {
            let Some(route) = known.get(key) else {
                continue;
            };
            let (service, method) = (service.as_str(), method.as_str());
            for (status, count) in &total.statuses {
                requests.push((Labels::of([service, route, method, &code(*status)]), *count));
            }
            failures.push((Labels::of([service, route, method]), total.failures));
        }
    }
    let help =
        "Requests on the route, by the response's status code, or `none` without a response.";
    all.counter("rampmeter_control_route_requests_total", help)
        .by(&[&ROUTE[..], &["code"]].concat(), requests);
    let help = "Requests on the route that failed or got an overload response.";
    all.counter("rampmeter_control_route_failures_total", help)
        .by(&ROUTE, failures);
}

fn percentiles(
    labels: Labels,
    statistics: Option<&v1::RequestStatistics>,
) -> impl Iterator<Item = (Labels, f64)> {
    let both = statistics.map(|of| [("50", of.latency_p50), ("99", of.latency_p99)]);
    both.into_iter().flatten().filter_map(move |(name, wait)| {
        let wait = Duration::try_from(wait?).ok()?;
        Some((labels.and(name), wait.as_secs_f64()))
    })
}

fn word(state: State) -> &'static str {
    match state {
        State::Active => "active",
        State::Idle => "idle",
        State::Failing => "failing",
        State::Ejected => "ejected",
        State::Returning => "returning",
        State::Drained => "drained",
        State::Unhealthy => "unhealthy",
        _ => "unknown",
    }
}
