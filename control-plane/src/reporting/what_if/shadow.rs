//! Estimates, hour by hour, what ENFORCE mode would have done for the services in SHADOW mode.
//! Every replica counts the same requests, so the journal merges their counts by keeping the
//! highest.

use std::{collections::BTreeMap, time::Duration};

use breaker_core::{
    BackendName, Mode, Timestamp, breaker::StateName, ids::ServiceName, plan::plan, text::whole,
};
use fleet_config::model::Service;
use rampmeter_api::{convert::backend::since, store::ShadowHour, v1};

use super::{EVERY, input};
use crate::{
    aggregation::{snapshots::BackendSnapshot, statistics::SPAN},
    reporting::ReportingContext,
    state::{
        StateContext,
        config::ActiveConfig,
        journal::{Record, records::HOUR_MS},
    },
};

/// The delay after which all agents' reports about a given moment have arrived.
const COMPLETE_AFTER: Duration = Duration::from_millis(1500);

#[derive(Debug, Default)]
pub(super) struct Estimator {
    /// For each backend whose breaker would be open in ENFORCE mode, the time up to which its
    /// requests have been included in the estimate. `counted` holds the times from the previous
    /// sampling round, and `counting` collects those of the current round.
    counted: BTreeMap<BackendName, Timestamp>,
    counting: BTreeMap<BackendName, Timestamp>,
    /// This replica's own hourly totals of the requests that ENFORCE mode would have saved or
    /// rejected. `sums` is from the previous sampling round, and `summing` is for the current
    /// round. They are kept apart from the totals merged from all replicas, because adding to those
    /// would count requests twice.
    sums: BTreeMap<String, ShadowHour>,
    summing: BTreeMap<String, ShadowHour>,
}

impl Estimator {
    /// Estimates what ENFORCE mode would have done with one service's requests after the previous
    /// sample, and adds the result to the current hour's totals.
    pub(super) fn observe(
        &mut self,
        ctx: &dyn ReportingContext,
        fleet: &ActiveConfig,
        name: &ServiceName,
        service: &Service,
    ) {
        let Some(rates) = ctx
            .snapshots()
            .services
            .get(name.as_str())
            .filter(|seen| !seen.figures.is_idle())
            .map(|seen| seen.figures.rates)
        else {
            return;
        };
        let backends = service
            .backends
            .values()
            .filter_map(|backend| Some((&backend.name, ctx.snapshots().get(&backend.name)?)));
        let backends = Vec::from_iter(
            backends.filter(|(_, seen)| seen.breaker.mode(&service.breaker) == Mode::Shadow),
        );
        if backends.is_empty() {
            return;
        }
        let now = ctx.clock().now();
        let plan = plan(
            &input(ctx, fleet, name, service, &ctx.what_if().demand(name)),
            None,
            now,
        );
        // With `capacity_rps` set, the failover plan can shed requests even while all regions are
        // healthy.
        let mut saved = 0.0;
        let mut refused = plan.shed * EVERY.as_secs_f64();
        let mut failed_anyway = 0.0;
        for (backend, seen) in backends
            .iter()
            .filter(|(_, seen)| seen.breaker.fleet.state() != StateName::Closed)
        {
            let from = self
                .counted
                .get(*backend)
                .copied()
                .unwrap_or_else(|| since(&seen.breaker.fleet).max(now - SPAN / 2));
            let to = from.max(now - COMPLETE_AFTER);
            self.counting.insert((*backend).clone(), to);
            let hurt = hurt(seen, rates.failed, from, now) - hurt(seen, rates.failed, to, now);
            let origins = plan.origins.iter().filter(|(order, _)| {
                order
                    .first()
                    .is_some_and(|first| first.as_str() == backend.region())
            });
            let (fits, all) = origins.fold((0.0, 0.0), |(fits, all), (_, origin)| {
                (
                    fits + origin.demand * origin.shares.iter().sum::<f64>(),
                    all + origin.demand,
                )
            });
            let moves = if all > 0.0 { fits / all } else { 0.0 };
            saved += hurt * moves;
            failed_anyway += hurt * (1.0 - moves);
        }
        refused *= f64::from(plan.sheds());

        let mut hour = ShadowHour::default();
        hour.service = name.to_string();
        hour.start_ms = now.as_millis() / HOUR_MS * HOUR_MS;
        let key = hour.key();
        let hours = &mut ctx.journal().lock().shadow_hours;
        let mut hour = self
            .sums
            .remove(&key)
            .or_else(|| hours.get(&key).cloned())
            .unwrap_or(hour);
        hour.saved += saved;
        hour.refused += refused;
        hour.failed_anyway += failed_anyway;
        if saved + refused > 0.0 {
            hours.merge(hour.clone());
        }
        self.summing.insert(key, hour);
    }

    pub(super) fn end_look(&mut self) {
        self.counted = std::mem::take(&mut self.counting);
        self.sums = std::mem::take(&mut self.summing);
    }
}

/// Estimates how many of a backend's requests since `from` ended with the client getting an error
/// or giving up. Retries hide some backend failures from clients, so the backend's count is scaled
/// down to match `failed`, the rate of failures that the service's clients actually saw.
fn hurt(seen: &BackendSnapshot, failed: f64, from: Timestamp, now: Timestamp) -> f64 {
    let recent = seen.figures.seen_since(now - SPAN).counts;
    let own = seen.figures.seen_since(from);
    let felt =
        (failed * SPAN.as_secs_f64() / (recent.failures + recent.overloads).max(1) as f64).min(1.0);
    let given_up = if seen.figures.failures().abandoned > recent.requests {
        own.overdue
    } else {
        0
    };
    (own.counts.failures + own.counts.overloads) as f64 * felt + given_up as f64
}

/// Builds the report on how many requests ENFORCE mode would have saved and rejected for the
/// services in SHADOW mode, over the period `span` up to now.
pub(crate) fn report(
    ctx: &dyn StateContext,
    fleet: &ActiveConfig,
    span: Duration,
) -> v1::GetShadowReportResponse {
    let in_shadow = fleet
        .file
        .services
        .iter()
        .filter(|(_, service)| service.breaker.mode == Mode::Shadow);
    let mut sums = BTreeMap::from_iter(
        in_shadow.map(|(name, _)| (name.to_string(), v1::ShadowEstimate::default())),
    );
    let first = (ctx.clock().now() - span).as_millis();
    for hour in ctx
        .journal()
        .lock()
        .shadow_hours
        .all()
        .filter(|hour| hour.start_ms + HOUR_MS > first)
    {
        let sum = sums.entry(hour.service.clone()).or_default();
        sum.saved += hour.saved.round();
        sum.refused += hour.refused.round();
        sum.harmed += (hour.refused - hour.failed_anyway).max(0.0).round();
    }
    let mut report = v1::GetShadowReportResponse::default();
    for (service, mut sum) in sums {
        sum.service = service;
        report.services.push(sum);
    }
    report.services.sort_by(|a, b| b.saved.total_cmp(&a.saved));
    let total = |of: fn(&v1::ShadowEstimate) -> f64| whole(report.services.iter().map(of).sum());
    report.summary = if report.services.is_empty() {
        "no service is in SHADOW mode".to_owned()
    } else {
        format!(
            "ENFORCE mode would have saved {} requests from failing and rejected {}; {} of the \
             rejected requests were in fact served successfully",
            total(|one| one.saved),
            total(|one| one.refused),
            total(|one| one.harmed)
        )
    };
    report
}
