//! Records what the clients of services in SHADOW mode got, and estimates what ENFORCE mode would
//! have changed.
//!
//! * `sample.rs` defines what is known about a backend at one moment.
//! * `overload.rs` finds out how many requests an overloaded backend can serve.
//! * `estimate.rs` estimates the effect of ENFORCE mode on one backend's requests.
//! * `record.rs` adds the measurements and estimates up, by hour and by incident.
//! * `report.rs` and `words.rs` build the report from those records.
//!
//! Only this file does I/O. Every replica sees the whole fleet's statistics, and keeps its own copy
//! of each record. The journal keeps the copy that covers the most time.

mod estimate;
mod overload;
mod record;
mod report;
mod sample;
mod words;

use std::{collections::BTreeMap, time::Duration};

use fleet_config::model::{Backend, Service};
use fleet_rules::{
    BackendName, Mode, Timestamp, Window,
    breaker::StateName,
    ids::ServiceName,
    moves::{Interchangeable, Usable},
};
use rampmeter_api::{convert::backend::since, v1};

use self::{
    overload::Overload,
    record::Second,
    sample::{COMPLETE_AFTER, Latency, Restriction, Sample},
};
use crate::{
    aggregation::{snapshots::BackendSnapshot, statistics::SPAN},
    decisions::{alternatives, write_regions},
    reporting::ReportingContext,
    state::{StateContext, config::ActiveConfig},
    store::ServiceView,
};

/// What this replica remembers about each backend in SHADOW mode. `before` is from the previous
/// round of samples, so that a backend without a sample is forgotten.
#[derive(Debug, Default)]
pub(super) struct Estimator {
    before: BTreeMap<BackendName, Overload>,
    current: BTreeMap<BackendName, Overload>,
}

impl Estimator {
    /// Samples one service, and adds the result to its records.
    pub(super) fn observe(
        &mut self,
        ctx: &ReportingContext,
        fleet: &ActiveConfig,
        name: &ServiceName,
        service: &Service,
    ) {
        let backends = service.backends.values();
        let backends = backends.filter_map(|one| Some((one, ctx.snapshots.get(&one.name)?)));
        let backends = Vec::from_iter(backends);
        let is_shadow =
            |seen: &BackendSnapshot| seen.breaker.mode(&service.breaker) == Mode::Shadow;
        if !backends.iter().any(|(_, seen)| is_shadow(seen)) {
            return;
        }
        let now = ctx.clock.now();
        let of_service = ctx.snapshots.services.get(name.as_str());
        let figures = &of_service.unwrap_or_default().figures;
        let samples = backends.iter().map(|(backend, seen)| {
            sample(ctx, fleet, (name, service, figures), (backend, seen), now)
        });
        let samples = Vec::from_iter(samples);
        let mut second = Second::measure(figures.rates, &samples, now);

        let journal = &mut *ctx.journal.lock();
        let incidents = &mut journal.shadow_incidents;
        for ((backend, seen), sample) in backends.iter().zip(&samples) {
            if !is_shadow(seen) {
                continue;
            }
            let backend = &backend.name;
            let mut overload = self.before.remove(backend).unwrap_or_else(|| {
                Overload::resume(record::throughput(incidents, backend, now), now)
            });
            let effect = estimate::effect(sample, &mut overload, second.noticed_share);
            second.effects.push((backend.to_string(), effect));
            self.current.insert(backend.clone(), overload);
        }
        record::add_to_incident(incidents, name.as_str(), &second);
        record::add_to_hour(&mut journal.shadow_traffic, name.as_str(), &second);
    }

    pub(super) fn end_evaluation(&mut self) {
        self.before = std::mem::take(&mut self.current);
    }
}

fn sample(
    ctx: &ReportingContext,
    fleet: &ActiveConfig,
    (name, service, of_service): (&ServiceName, &Service, &ServiceView),
    (backend, seen): (&Backend, &BackendSnapshot),
    now: Timestamp,
) -> Sample {
    let (figures, breaker) = (&seen.figures, &seen.breaker);
    let mean_demand = figures.demand_milli as f64 / 1000.0;
    // The service's demand follows a spike sooner than the backend's own, but does not include the
    // requests that a drain or a failed connection sends to a later region.
    let origins = of_service.origins.iter();
    let preferred = origins
        .filter(|(order, _)| {
            let home = write_regions::of_order(ctx, name, service, order);
            let home = home
                .as_ref()
                .filter(|_| service.interchangeable.reads_follow_writes());
            home.or(order.first())
                .is_some_and(|home| home.as_str() == backend.name.region())
        })
        .map(|(_, rates)| rates.total())
        .reduce(|a, b| a + b);
    let restriction = if breaker.fleet.state() != StateName::Closed
        && now.since(since(&breaker.fleet)) >= COMPLETE_AFTER
    {
        Restriction::Open
    } else if breaker.is_unrestricted() {
        Restriction::None
    } else {
        Restriction::Partial
    };
    let seconds = |sum_us: u64| sum_us as f64 / figures.timed as f64 / 1e6;
    let mut sample = Sample {
        now,
        outcomes: Window::sum(figures.fleet.pops.iter().map(|pop| &pop.total)),
        demand: preferred
            .filter(|_| mean_demand > 0.0)
            .unwrap_or(mean_demand),
        mean_demand,
        waiting: figures.waiting as f64,
        latency: (figures.timed > 0).then(|| Latency {
            recent: seconds(figures.took_us),
            baseline: seconds(figures.usual_us),
        }),
        failures: figures.failures(),
        disconnects: figures.client_gone_milli as f64 / 1000.0 * SPAN.as_secs_f64(),
        is_slow: ctx.snapshots.queue(&backend.name).is_slow(),
        restriction,
        capacity: ctx.shared_resources.capacity(backend),
        room: 0.0,
        has_limit: service.breaker.overload_throttle,
        queue_timeout: service
            .limits
            .fixed_queue_timeout
            .then_some(service.limits.queue_timeout),
    };
    if mean_demand > 0.0 {
        let others = alternatives::of(ctx, fleet, &backend.name, breaker);
        sample.room = others.absorbed.max(others.overflow);
        let reads_leave = |setting: Interchangeable| {
            setting.usable_regions(true, breaker.fleet.state() != StateName::Closed) == Usable::All
        };
        if others.write_region.is_some_and(reads_leave) {
            let others = alternatives::for_movable_requests(ctx, fleet, &backend.name, breaker);
            let reads = write_regions::share_of_reads(seen).unwrap_or_default();
            sample.room = sample.room.max(others.absorbed.min(reads));
        }
    }
    sample
}

/// Builds the report for the period `span` up to now.
pub(crate) fn report(
    ctx: &StateContext,
    fleet: &ActiveConfig,
    span: Duration,
) -> v1::GetShadowReportResponse {
    let services = fleet.file.services.iter();
    let in_shadow = services.filter(|(_, service)| service.breaker.mode == Mode::Shadow);
    let names = in_shadow.map(|(name, _)| name.as_str());
    report::build(&ctx.journal.lock(), names, span, ctx.clock.now())
}

#[cfg(test)]
mod tests;
