//! Collects the outcomes that clients see: per service for rollouts, and per route for the checks
//! that `rampctl apply` makes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use fleet_rules::{
    Timestamp,
    ids::ServiceName,
    reporting::HOT,
    rollout::{ResponseTracker, Totals},
};
use rampmeter_api::v1;

use super::routes::Routes;
use crate::admit::counts::responses::ResponseCounters;

/// How often the per-route counters of responses to clients are read, outside of rollouts. In a
/// small fleet, they are also reported to the control plane at this interval.
pub(super) const EVERY: Duration = Duration::from_secs(2);

/// The longest interval between reports of per-route traffic to the control plane. The interval
/// grows with the fleet, and only very large fleets reach this value.
const SELDOM: Duration = Duration::from_secs(60);

/// The maximum number of routes in one traffic report to the control plane. The limit keeps the
/// report below 256 KiB.
const MOST_ROUTES: usize = 250;

/// With more routes than this in a report, the next one comes later in proportion.
const FEW_ROUTES: f64 = 50.0;

#[derive(Debug, Default)]
pub(super) struct Traffic {
    answers: Arc<ResponseCounters>,
    /// For each route in the fleet file, the key that identifies the route in reports, and the
    /// service that the route belongs to.
    routes: Vec<(u64, ServiceName)>,
    pub(super) trackers: BTreeMap<ServiceName, Box<ResponseTracker>>,
    pub(super) by_route: Routes,
    pub(super) read_at: Timestamp,
    /// Each route's cumulative response counts as of the last traffic report, by route index. The
    /// next report contains only the increase.
    reported: BTreeMap<Option<usize>, Box<Totals>>,
    reported_at: Timestamp,
    /// The number of routes in the last report.
    reported_routes: usize,
}

impl Traffic {
    /// Starts reading from `answers`, the per-route response counters that were created for a new
    /// fleet file.
    pub(super) fn configure(&mut self, answers: &Arc<ResponseCounters>, now: Timestamp) {
        if Arc::ptr_eq(answers, &self.answers) {
            return;
        }
        self.routes = Vec::from_iter(
            answers
                .fleet
                .routes()
                .map(|entry| (entry.route.key(), entry.name.clone())),
        );
        self.trackers
            .retain(|name, _| answers.fleet.services.contains_key(name));
        self.trackers.values_mut().for_each(|meter| meter.restart());
        self.by_route.configure(answers);
        self.answers = answers.clone();
        self.reported = BTreeMap::new();
        self.reported_at = now;
    }

    pub(super) fn read(&mut self, is_staged: bool, now: Timestamp) {
        let mut sums = BTreeMap::<_, Totals>::new();
        for (number, (_, service)) in self.routes.iter().enumerate() {
            if let Some(totals) = self.answers.totals(Some(number)) {
                let sum = sums.entry(service).or_default();
                *sum = sum.with(&totals, u64::wrapping_add);
            }
        }
        for (service, totals) in sums {
            self.trackers
                .entry(service.clone())
                .or_default()
                .observe(&totals, is_staged, now);
        }
        for (number, (_, service)) in self.routes.iter().enumerate() {
            if let Some(latency) = self
                .trackers
                .get(service)
                .and_then(|tracker| tracker.slow_from())
            {
                self.answers.set_slow_from(number, latency);
            }
        }
        self.by_route.tracker.expire(now);
        self.read_at = now;
    }

    /// Builds a traffic report on the routes that have had new requests, or returns `None` if no
    /// report is due. Routes that do not fit wait for the next report.
    ///
    /// Larger fleets report less often, because the interval is derived from `hot`, a report
    /// interval that the control plane lengthens as the fleet grows.
    pub(super) fn report(&mut self, hot: Duration, now: Timestamp) -> Option<v1::TrafficReport> {
        let covers = now.since(self.reported_at);
        let for_agents = hot.div_duration_f64(HOT).powi(2);
        let factor = for_agents.max(self.reported_routes as f64 / FEW_ROUTES);
        if covers < EVERY.mul_f64(factor).clamp(EVERY, SELDOM) {
            return None;
        }
        self.reported_at = now;
        let new = (0..self.routes.len())
            .map(Some)
            .chain([None])
            .filter_map(|route| {
                let totals = self.answers.totals(route)?;
                let new = self
                    .reported
                    .get(&route)
                    .map_or(totals, |before| totals.with(before, u64::saturating_sub));
                (new.started > 0).then_some((route, totals, new))
            });
        let mut new = Vec::from_iter(new);
        let mut report = v1::TrafficReport::default();
        new.sort_by_key(|(route, _, new)| (route.is_some(), std::cmp::Reverse(new.started)));
        for (route, totals, new) in new.into_iter().take(MOST_ROUTES) {
            self.reported.insert(route, Box::new(totals));
            let mut wire = v1::RouteTraffic {
                route: route.map_or(0, |number| self.routes[number].0),
                requests: new.started as f64,
                ..Default::default()
            };
            let used = new
                .latencies
                .iter()
                .rposition(|count| *count > 0)
                .map_or(0, |last| last + 1);
            wire.latencies
                .extend(new.latencies[..used].iter().map(|count| *count as f32));
            wire.samples.extend(self.answers.take_sample(route));
            report.routes.push(wire);
        }
        self.reported_routes = report.routes.len();
        report.covers_ms = u32::try_from(covers.as_millis()).unwrap_or(u32::MAX);
        (!report.routes.is_empty()).then_some(report)
    }
}
