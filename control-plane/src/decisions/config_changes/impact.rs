//! Predicts how a new fleet file would affect the requests of the last few minutes, so that
//! `rampctl apply` can warn about lost routes and tight timeouts. This module does no I/O.

use std::{collections::BTreeMap, time::Duration};

use breaker_core::rollout::quantile;
use fleet_config::{
    Router,
    model::{Fleet, HostPattern, Route, RouteEntry},
    show_duration,
};
use rampmeter_api::v1::{RequestSample, RouteTraffic};

use crate::state::config::in_words;

/// The smallest safe ratio of a route's timeout to its p99 latency. A new fleet file that lowers a
/// timeout below this ratio causes a warning.
const MARGIN: u32 = 2;

/// Returns warnings about requests that `next` would route differently or time out. `routes` has
/// the recent traffic of each route key, in requests per second.
pub(super) fn warnings(
    live: &Fleet,
    next: &Fleet,
    routes: &BTreeMap<u64, RouteTraffic>,
) -> Vec<String> {
    let [before, after] = [live, next].map(|fleet| Router::of(fleet, Some));
    // Maps each predicted effect, such as "would match no route", to the affected routes and their
    // requests per second.
    let mut found = BTreeMap::<String, BTreeMap<String, f64>>::new();
    // Skip removed services, which `removed_services.rs` checks separately.
    for old in live
        .routes()
        .filter(|old| next.services.contains_key(old.name))
    {
        let Some(used) = routes.get(&old.route.key()) else {
            continue;
        };
        let is_own = |sample: &RequestSample| {
            route(&before, old.route, sample).is_some_and(|to| to.number == old.number)
        };
        let mut samples =
            Vec::from_iter(used.samples.iter().filter(|sample| is_own(sample)).cloned());
        if samples.is_empty() {
            samples.extend(examples(old.route).filter(is_own));
        }
        let latencies = Vec::from_iter(used.latencies.iter().copied().map(f64::from));
        let p99 = (!latencies.is_empty()).then(|| {
            Duration::from_millis(quantile(&latencies, 0.99).as_micros().div_ceil(1000) as u64)
        });
        for sample in &samples {
            let mut name = format!("{} ({})", old.name, old.route.conditions());
            let what = match (route(&after, old.route, sample), p99) {
                (None, _) => "would match no route and get 404".to_owned(),
                (Some(new), _) if new.name != old.name => format!(
                    "would go to {} ({}) instead",
                    new.name,
                    new.route.conditions()
                ),
                (Some(new), Some(p99)) if time_out(new) < time_out(old).min(MARGIN * p99) => {
                    name += &format!(", whose p99 is {},", show_duration(p99));
                    format!(
                        "would get a timeout of {}, which is below or near their p99 latency",
                        show_duration(time_out(new))
                    )
                }
                _ => continue,
            };
            *found.entry(what).or_default().entry(name).or_default() +=
                used.requests / samples.len() as f64;
        }
    }
    let sentences = found.into_iter().map(|(what, routes)| {
        let all = routes.values().sum::<f64>();
        let mut routes = Vec::from_iter(routes);
        routes.sort_by(|a, b| b.1.total_cmp(&a.1));
        let named = Vec::from_iter(
            routes
                .iter()
                .map(|(name, rate)| format!("{name} with {:.1}/s", rate.max(0.1))),
        );
        format!(
            "{:.1} requests/s {what}: {}",
            all.max(0.1),
            in_words(&named)
        )
    });
    sentences.collect()
}

/// Finds the route in `router` that a sampled request would match. Samples record no headers or
/// query, so the request is assumed to have exactly the headers and query that `of`, its original
/// route, requires.
fn route<'f>(
    router: &Router<RouteEntry<'f>>,
    of: &Route,
    sample: &RequestSample,
) -> Option<RouteEntry<'f>> {
    of.with_request(&sample.host, &sample.method, |request| {
        router.route(request, &sample.path).copied()
    })
}

fn examples(route: &Route) -> impl Iterator<Item = RequestSample> {
    route.path.examples().into_iter().map(|path| {
        let mut sample = RequestSample::default();
        sample.host = HostPattern::example(route.hosts.first());
        sample.path = path;
        sample.method = route
            .methods
            .first()
            .map_or("GET", String::as_str)
            .to_owned();
        sample
    })
}

/// Returns a route's effective timeout for the response headers.
fn time_out(entry: RouteEntry<'_>) -> Duration {
    let timeouts = entry.route.timeouts.unwrap_or(entry.service.timeouts);
    timeouts
        .response_headers
        .min(timeouts.per_try.unwrap_or(timeouts.total))
}
