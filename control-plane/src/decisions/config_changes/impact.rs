//! Predicts which requests the agents would answer themselves, or send elsewhere, with a new fleet
//! file. This module does no I/O.
//!
//! Sampled requests show what the change does to the traffic of the last few minutes. Made-up
//! requests for every edited route show what it does to other paths and methods, so that an author
//! can also confirm an effect on requests that are rare.

mod effects;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use fleet_config::{
    Router,
    model::{Fleet, HostPattern, Route, RouteEntry},
    secrets::Sight,
};
use fleet_rules::{ids::ServiceName, rollout::Effect, traffic::Method};
use rampmeter_api::v1::{self, RequestSample, RouteTraffic};

use self::effects::{Extent, Outcome};
use crate::{
    decisions::rollouts::intent::{Confirmations, flag_for, method_bit, name_of},
    state::config::in_words,
};

/// The predicted effects of a change, each with the services that it applies to.
#[derive(Debug, Default)]
pub(super) struct Impact(BTreeMap<Outcome, BTreeMap<ServiceName, Affected>>);

/// The requests of one service that one effect applies to.
#[derive(Debug, Default)]
struct Affected {
    /// The requests on each of the old file's routes, by route number.
    routes: BTreeMap<usize, Requests>,
    /// The methods for each route key. Stages count requests by the old keys, and the watch after
    /// the commit counts them by the new ones.
    keys: BTreeMap<u64, u32>,
}

#[derive(Debug, Default)]
struct Requests {
    /// The route's service and conditions.
    name: String,
    per_second: f64,
    /// The affected methods, and all methods that the route matches, as bits.
    methods: u32,
    route_methods: u32,
}

struct Predictor<'f> {
    before: Router<RouteEntry<'f>>,
    after: Router<RouteEntry<'f>>,
    next: &'f Fleet,
    traffic: &'f BTreeMap<u64, RouteTraffic>,
    sight: &'f Sight,
    impact: Impact,
}

/// Predicts the effects of replacing `live` with `next`. `traffic` has the recent traffic of each
/// route key, in requests per second. The descriptions are for a reader with this `sight`.
pub(super) fn predict(
    live: &Fleet,
    next: &Fleet,
    traffic: &BTreeMap<u64, RouteTraffic>,
    sight: &Sight,
) -> Impact {
    let mut predictor = Predictor {
        before: Router::of(live, Some),
        after: Router::of(next, Some),
        next,
        traffic,
        sight,
        impact: Impact::default(),
    };
    live.routes().for_each(|old| predictor.try_traffic(old));
    let edited = live.changed_services(next);
    let mut tried = BTreeSet::new();
    for entry in live.routes().chain(next.routes()) {
        if edited.contains(entry.name) && tried.insert(entry.route.key()) {
            examples(entry.route).for_each(|request| predictor.try_methods(entry.route, request));
        }
    }
    predictor.impact
}

impl<'f> Predictor<'f> {
    /// Tries the requests that a route has had lately.
    fn try_traffic(&mut self, old: RouteEntry<'f>) {
        let Some(used) = self.traffic.get(&old.route.key()) else {
            return;
        };
        let is_own = |sample: &RequestSample| {
            route(&self.before, old.route, sample).is_some_and(|to| to.number == old.number)
        };
        let mut samples =
            Vec::from_iter(used.samples.iter().filter(|sample| is_own(sample)).cloned());
        if samples.is_empty() {
            samples.extend(examples(old.route).filter(is_own));
        }
        let per_second = used.requests / samples.len().max(1) as f64;
        let mut has_tried_methods = false;
        for sample in samples {
            if self.try_request(old.route, &sample, per_second) && !has_tried_methods {
                has_tried_methods = true;
                self.try_methods(old.route, sample);
            }
        }
    }

    fn try_methods(&mut self, of: &Route, mut request: RequestSample) {
        let common = Method::ALL.into_iter().map(|one| one.as_str().to_owned());
        for method in BTreeSet::from_iter(common.chain(of.methods.iter().cloned())) {
            request.method = method;
            self.try_request(of, &request, 0.0);
        }
    }

    /// Records the effects on a request that has the headers and query of the route `of`. Returns
    /// whether there are any.
    fn try_request(&mut self, of: &Route, request: &RequestSample, per_second: f64) -> bool {
        let Some(old) = route(&self.before, of, request) else {
            return false;
        };
        let new = route(&self.after, of, request);
        let latencies = self.traffic.get(&old.route.key());
        let latencies = latencies.map_or(&[][..], |used| &used.latencies[..]);
        let mut outcomes = effects::between(old, new, request, latencies, self.sight);
        // A removed service is meant to lose its requests, and `removed_services.rs` checks it.
        if !self.next.services.contains_key(old.name) {
            outcomes.retain(|one| !matches!(one.effect, Effect::Unrouted | Effect::Move));
        }
        let has_effects = !outcomes.is_empty();
        let method = method_bit(Method::of(&request.method));
        for outcome in outcomes {
            let services = self.impact.0.entry(outcome).or_default();
            let affected = services.entry(old.name.clone()).or_default();
            for entry in new.into_iter().chain([old]) {
                *affected.keys.entry(entry.route.key()).or_default() |= method;
            }
            let requests = affected.routes.entry(old.number);
            let requests = requests.or_insert_with(|| Requests::on(old, self.sight));
            requests.per_second += per_second;
            requests.methods |= method;
        }
        has_effects
    }
}

impl Requests {
    fn on(entry: RouteEntry<'_>, sight: &Sight) -> Self {
        let listed = entry.route.methods.iter().map(|name| Method::of(name));
        let methods = if entry.route.methods.is_empty() {
            Method::ALL.to_vec()
        } else {
            listed.collect()
        };
        Self {
            name: format!("{} ({})", entry.name, entry.describe(sight)),
            route_methods: methods
                .into_iter()
                .fold(0, |all, one| all | method_bit(one)),
            ..Self::default()
        }
    }

    fn in_words(&self) -> String {
        let mut words = self.name.clone();
        if self.methods != self.route_methods {
            let methods = Method::ALL.into_iter();
            let methods = methods.filter(|one| self.methods & method_bit(*one) != 0);
            words += &format!(
                " for {}",
                Vec::from_iter(methods.map(Method::as_str)).join(", ")
            );
        }
        if self.per_second > 0.0 {
            words += &format!(" with {:.1}/s", self.per_second.max(0.1));
        }
        words
    }
}

impl Impact {
    /// Returns one prediction for each effect and service.
    pub(super) fn predictions(&self, confirmations: &Confirmations) -> Vec<v1::PredictedEffect> {
        let mut all = Vec::new();
        for (outcome, services) in &self.0 {
            for (service, affected) in services {
                let mut prediction = v1::PredictedEffect {
                    name: name_of(outcome.effect, service.as_str()),
                    description: describe(outcome, affected.routes.values()),
                    requests_per_second: affected.per_second(),
                    confirmed: confirmations.cover(outcome.effect, service.as_str()),
                    ..Default::default()
                };
                prediction.warned = affected.needs_warning(outcome) && !prediction.confirmed;
                for (key, methods) in &affected.keys {
                    let mut route = v1::PredictedRoute::default();
                    (route.route, route.methods) = (*key, *methods);
                    prediction.routes.push(route);
                }
                all.push(prediction);
            }
        }
        all
    }

    /// Returns a warning for each effect that applies to live traffic and is not confirmed.
    pub(super) fn warnings(&self, confirmations: &Confirmations) -> Vec<String> {
        let warnings = self.0.iter().filter_map(|(outcome, services)| {
            let open = Vec::from_iter(services.iter().filter(|(service, affected)| {
                affected.needs_warning(outcome)
                    && !confirmations.cover(outcome.effect, service.as_str())
            }));
            let routes = open.iter().flat_map(|(_, of)| of.routes.values());
            let names = open.iter();
            let flag = flag_for(names.map(|(name, _)| name_of(outcome.effect, name.as_str())))?;
            let description = describe(outcome, routes);
            Some(format!("{description}. If that is intended, add {flag}"))
        });
        warnings.collect()
    }
}

impl Affected {
    fn needs_warning(&self, outcome: &Outcome) -> bool {
        outcome.extent != Extent::Unlikely && self.per_second() > 0.0
    }

    fn per_second(&self) -> f64 {
        self.routes.values().map(|route| route.per_second).sum()
    }
}

fn describe<'r>(outcome: &Outcome, routes: impl Iterator<Item = &'r Requests>) -> String {
    let mut routes = Vec::from_iter(routes);
    routes.sort_by(|a, b| b.per_second.total_cmp(&a.per_second));
    let rate: f64 = routes.iter().map(|route| route.per_second).sum();
    let requests = match outcome.extent {
        _ if rate <= 0.0 => "requests that were not sampled lately".to_owned(),
        Extent::Some => format!("up to {:.1} requests/s", rate.max(0.1)),
        Extent::All => format!("{:.1} requests/s", rate.max(0.1)),
        Extent::Unlikely => "requests".to_owned(),
    };
    let routes = Vec::from_iter(routes.into_iter().map(Requests::in_words));
    format!("{requests} {}: {}", outcome.what, in_words(&routes))
}

/// Finds the route in `router` that a request would match. Samples record no headers or query, so
/// the request is assumed to have exactly the headers and query that the route `of` requires.
fn route<'f>(
    router: &Router<RouteEntry<'f>>,
    of: &Route,
    sample: &RequestSample,
) -> Option<RouteEntry<'f>> {
    of.with_request(&sample.host, &sample.method, |request| {
        router.route(request, &sample.path).copied()
    })
}

/// Returns a few requests that match a route, for each of its hosts.
fn examples(route: &Route) -> impl Iterator<Item = RequestSample> {
    let any_host = route.hosts.is_empty().then_some(None);
    let hosts = route.hosts.iter().map(Some).chain(any_host);
    let paths = route.path.examples();
    hosts.flat_map(move |host| {
        paths.clone().into_iter().map(move |path| RequestSample {
            host: HostPattern::example(host),
            path,
            method: route
                .methods
                .first()
                .map_or("GET", String::as_str)
                .to_owned(),
        })
    })
}
