//! Converts the request counts of an Envoy or HAProxy to the report format of Rampmeter's own
//! agents, so that the rest of the control plane can treat all kinds of agent alike.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use fleet_rules::{
    BackendName, ByPriority, Priority, admission::RejectionReason, ids::ServiceName,
    weights::Weight,
};
use rampmeter_api::{convert::histogram, v1};

use super::{BUSY, Proxy};
use crate::{
    agent_streams::adapters::outcomes::{Outcomes, Span},
    aggregation::statistics::SPAN,
    state::config::ActiveConfig,
};

/// The time constant of the moving average of a proxy's request rate.
const DEMAND_OVER: Duration = Duration::from_secs(1);

/// The two reports that are built from a proxy's request counts: one on request outcomes, and one
/// on requests that were moved to another region or rejected.
#[derive(Default)]
struct Reports {
    outcomes: v1::Report,
    diversions: v1::DiversionsReport,
}

impl Proxy {
    /// Converts the proxy's request counts for the period `span` to an agent report, and submits
    /// the report to the control plane.
    pub(in crate::agent_streams::adapters) fn report(
        &mut self,
        fleet: &ActiveConfig,
        mut counts: BTreeMap<BackendName, Outcomes>,
        span: Span,
    ) {
        let now = self.ctx.clock.now();
        // Include recently used backends in the report even if they had no requests in this period.
        // Without an entry, the control plane would assume that a backend's last few seconds of
        // traffic have yet to be reported.
        let lately = self
            .backends
            .iter()
            .filter(|(_, used)| now.since(used.wanted) < SPAN || used.in_flight > 0);
        let services = BTreeSet::from_iter(
            lately
                .map(|(name, _)| name)
                .chain(counts.keys())
                .map(BackendName::service),
        );
        let services = Vec::from_iter(
            services
                .into_iter()
                .filter_map(|name| Some(fleet.file.services.get_key_value(name)?.0)),
        );
        let kept = (-span.length.div_duration_f64(DEMAND_OVER)).exp();
        self.demand.values_mut().for_each(|demand| *demand *= kept);

        let mut reports = Reports::default();
        for service in services {
            let wanted = self.add_service(fleet, service, &mut counts, span, &mut reports);
            let demand = self.demand.entry(service.clone()).or_default();
            *demand += (1.0 - kept) * wanted as f64 / span.length.as_secs_f64().max(1e-3);
        }
        let covers_ms = (span.length + span.age).as_millis() as u32;
        reports.outcomes.covers_ms = covers_ms;
        reports.diversions.covers_ms = covers_ms;
        if !reports.outcomes.backends.is_empty() {
            self.ingest
                .report(&self.ctx, &self.session, &reports.outcomes, None);
        }
        if !reports.diversions.diversions.is_empty() {
            self.ingest
                .diversions(self.ctx.as_ref(), &self.session, &reports.diversions);
        }
    }

    /// Adds the proxy's request counts for one service to `reports`, and returns the total number
    /// of requests for the service.
    fn add_service(
        &mut self,
        fleet: &ActiveConfig,
        service: &ServiceName,
        counts: &mut BTreeMap<BackendName, Outcomes>,
        span: Span,
        reports: &mut Reports,
    ) -> u64 {
        let now = self.ctx.clock.now();
        let mut order = Vec::from_iter(
            fleet
                .file
                .region_order(self.session.who.pop.as_str(), service.as_str())
                .map(|backend| &backend.name),
        );
        // A request is no demand for the more preferred regions if it may use only one.
        let in_order = if fleet.file.services[service].has_write_region() {
            0
        } else {
            order.len()
        };
        let all = fleet.file.services[service]
            .backends
            .values()
            .map(|backend| &backend.name);
        order.extend(Vec::from_iter(all.filter(|name| !order.contains(name))));
        let counted = Vec::from_iter(
            order
                .iter()
                .map(|name| counts.remove(*name).unwrap_or_default()),
        );
        let routed = Vec::from_iter(
            counted
                .iter()
                .map(|outcomes| outcomes.sent + outcomes.refused),
        );
        let total: u64 = routed.iter().sum();

        let steering = self.steered.get(service);
        let is_busy = self.demand(Some(service.as_str())) >= BUSY;
        let mut of_service = v1::ServiceReport {
            service: service.to_string(),
            demand: Some(normal(total)),
            ..Default::default()
        };
        for (at, (name, mut outcomes)) in order.into_iter().zip(counted).enumerate() {
            of_service.succeeded += outcomes.served;
            of_service.failed += outcomes.failed + outcomes.overloads;
            of_service.refused += outcomes.refused;
            // Count a request that went to a fallback region as demand for that region and for
            // every more preferred region. Rampmeter's own agents count demand the same way.
            let demand = routed
                .get(at..in_order)
                .filter(|later| !later.is_empty())
                .map_or(routed[at], |later| later.iter().sum());
            let is_known = self
                .backends
                .get(name)
                .is_some_and(|used| now.since(used.wanted) < SPAN || used.in_flight > 0);
            if demand + outcomes.ended() + outcomes.in_flight == 0 && !is_known {
                continue;
            }
            let used = self.backends.entry(name.clone()).or_default();
            if demand > 0 {
                used.wanted = now;
                used.was_busy = is_busy;
            }
            let mut recent = self.ctx.proxy_outcomes.recent.lock();
            recent
                .entry(name.clone())
                .or_default()
                .record(outcomes.ends(), now);
            drop(recent);
            used.record(self.ctx.as_ref(), name, &mut outcomes, now);

            // Estimate how many requests the routing weights moved from this backend to another
            // region, because Envoy and HAProxy do not count such requests.
            let weight = steering
                .and_then(|steering| steering.weight(name))
                .unwrap_or_default();
            let moved =
                whole(&mut used.carried[0], weight.moved * total as f64).min(demand - routed[at]);
            let shadowed =
                steering.and_then(|steering| steering.shadowed.as_ref()?.regions().get(at));
            of_service.shadowed += whole(
                &mut used.carried[1],
                shadowed.map_or(0.0, |would| held_back(would, routed[at], total)),
            );
            if moved > 0 || (weight.limit.is_some() && outcomes.refused > 0) {
                let mut diverted = v1::DiversionReport::default();
                diverted.set_reason(diversion_reason(weight.limit));
                diverted.backend = name.to_string();
                diverted.moved = moved;
                diverted.refused = outcomes.refused;
                reports.diversions.diversions.push(diverted);
            }
            let slots = outcomes.slots(span);
            reports.outcomes.backends.push(v1::BackendReport {
                backend: name.to_string(),
                accused: Vec::from_iter(used.siblings.accuse(&outcomes.endpoints, &slots, now)),
                slots,
                failures: Some(outcomes.kinds.into()),
                demand,
                directed: Some(normal(routed[at] + moved)),
                rejections: weight
                    .limit
                    .map(|reason| rejections(reason, moved + outcomes.refused)),
                in_flight: u32::try_from(outcomes.in_flight).unwrap_or(u32::MAX),
                client_gone: outcomes.client_gone,
                latency: (!outcomes.latency.is_empty()).then(|| {
                    let (index_deltas, counts) = histogram::sparse(&outcomes.latency);
                    v1::Histogram {
                        index_deltas,
                        counts,
                    }
                }),
                ..v1::BackendReport::default()
            });
        }
        self.ctx.adapters.count_requests(service, &of_service);
        reports
            .outcomes
            .services
            .extend((total + of_service.succeeded + of_service.failed > 0).then_some(of_service));
        total
    }
}

/// Estimates how many requests a region would not have received if the routing weight `would` had
/// been applied. SHADOW (observe-only) mode reports these requests as ones that would have been
/// moved or rejected. `routed` is the number of requests that the region did receive, and `total`
/// is the service's number over all regions.
fn held_back(would: &Weight, routed: u64, total: u64) -> f64 {
    (routed as f64 - would.share * (1.0 - would.refused) * total as f64).max(0.0)
}

/// Converts the fractional estimate `more` to a whole number of requests. The remainder accumulates
/// in `carried` and is added on the next call, so that rounding loses nothing over time.
fn whole(carried: &mut f64, more: f64) -> u64 {
    let sum = *carried + more;
    *carried = sum.fract();
    sum as u64
}

/// Converts a request count to counts per priority. All requests get NORMAL priority, because Envoy
/// and HAProxy do not report priorities.
fn normal(requests: u64) -> v1::ByPriority {
    let mut all = ByPriority::default();
    all[Priority::Normal] = requests as f64;
    all.into()
}

fn rejections(reason: RejectionReason, count: u64) -> v1::Rejections {
    let mut all = v1::Rejections::default();
    *match reason {
        RejectionReason::Ramp => &mut all.ramp,
        RejectionReason::Throttle => &mut all.throttle,
        RejectionReason::Override => &mut all.r#override,
        _ => &mut all.open,
    } = count;
    all
}

/// Returns why the routing weights keep requests from a region that has this `limit`.
const fn diversion_reason(limit: Option<RejectionReason>) -> v1::DiversionReason {
    match limit {
        Some(RejectionReason::Open | RejectionReason::HalfOpen) => v1::DiversionReason::BreakerOpen,
        Some(RejectionReason::Ramp) => v1::DiversionReason::Ramp,
        Some(RejectionReason::Override) => v1::DiversionReason::Override,
        Some(RejectionReason::Throttle) => v1::DiversionReason::Throttle,
        _ => v1::DiversionReason::Unspecified,
    }
}
