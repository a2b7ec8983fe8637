//! Predicts what the failover planner would do if a region were lost, or if a service in SHADOW
//! mode were switched to ENFORCE. The predictions are only shown to operators; no decision depends
//! on them.
//!
//! * `demand.rs` tracks each service's current and peak demand.
//! * `prediction.rs` predicts the loss of one region for one service, without any I/O.
//! * `shadow.rs` estimates the requests that ENFORCE mode would have saved and rejected.
//! * `writes.rs` adds what happens to the writes of a service that has a write region.

mod demand;
pub(crate) mod prediction;
pub(crate) mod shadow;
mod writes;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use fleet_config::model::Service;
use fleet_rules::{
    BackendName, Mode,
    health::Availability,
    ids::{RegionName, ServiceName},
    plan::{PlanInput, RegionInput, whole::WriteRegions},
    region::Sign,
    steering::FailoverMode,
};
use parking_lot::Mutex;
use rampmeter_api::v1::{self, Fate};

use self::{
    demand::{Demand, MeanDemand},
    writes::{Mover, Writes},
};
use super::ReportingContext;
use crate::{
    aggregation::statistics::SPAN,
    decisions::{DecisionContext, write_regions},
    state::{
        config::{self, ActiveConfig},
        isolation::is_deciding,
        shutdown::pause,
    },
};

/// The interval at which the demand of all services is sampled.
const EVERY: Duration = Duration::from_secs(1);

/// The effect of losing each region is predicted again after this many samples of the services'
/// demand.
const CHECKS_PER_PREDICTION: u64 = 10;

/// Why a region would be missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Question {
    /// The region may be lost one day.
    Loss,
    /// An operator wants to drain the region.
    Drain,
    /// The region is down now.
    Outage,
}

#[derive(Debug, Default)]
pub(crate) struct WhatIf(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    demand: BTreeMap<ServiceName, MeanDemand>,
    /// The latest prediction for the loss of each region. Only the totals are kept, not the
    /// per-service details.
    losses: BTreeMap<RegionName, v1::PredictLossResponse>,
}

impl WhatIf {
    /// Returns, for each region, the latest prediction of what losing that region would do,
    /// totalled over all services.
    pub(crate) fn losses(&self) -> BTreeMap<RegionName, v1::PredictLossResponse> {
        self.0.lock().losses.clone()
    }

    fn demand(&self, service: &ServiceName) -> Demand {
        self.0
            .lock()
            .demand
            .get(service)
            .map(MeanDemand::get)
            .unwrap_or_default()
    }
}

/// Samples the demand of all services and refreshes the predictions, until the process exits.
pub(crate) async fn run(ctx: Arc<ReportingContext>) {
    let mut checks = 0_u64;
    let mut estimator = shadow::Estimator::default();
    while pause(ctx.as_ref(), EVERY).await {
        // Skip sampling the services' demand while the store is unreachable, because the fleet's
        // statistics are then not being updated.
        let Some(fleet) = ctx
            .config()
            .filter(|_| is_deciding(ctx.as_ref()) && ctx.journal.lock().is_read)
        else {
            continue;
        };
        for (name, service) in &fleet.file.services {
            demand::observe(ctx.as_ref(), name);
            estimator.observe(ctx.as_ref(), &fleet, name, service);
            tokio::task::consume_budget().await;
        }
        estimator.end_evaluation();
        if checks.is_multiple_of(CHECKS_PER_PREDICTION) {
            ctx.what_if
                .0
                .lock()
                .demand
                .retain(|name, _| fleet.file.services.contains_key(name));
            let mut losses = BTreeMap::new();
            for region in regions(&fleet) {
                let used = fleet
                    .file
                    .services
                    .keys()
                    .filter(|name| !demand::peak(&ctx, name).is_empty());
                let mut loss =
                    loss(ctx.as_ref(), &fleet, region, Vec::from_iter(used), false).await;
                loss.services = Vec::new();
                losses.insert(region.clone(), loss);
            }
            ctx.what_if.0.lock().losses = losses;
        }
        checks += 1;
    }
}

pub(crate) fn regions(fleet: &ActiveConfig) -> BTreeSet<&RegionName> {
    fleet
        .file
        .services
        .values()
        .flat_map(|service| service.backends.keys())
        .collect()
}

/// Predicts the effect of losing `region` on each of the given `services`, and totals the results.
/// Services that do not run in `region` are skipped.
pub(crate) async fn loss(
    ctx: &ReportingContext,
    fleet: &ActiveConfig,
    region: &RegionName,
    services: Vec<&ServiceName>,
    is_drain: bool,
) -> v1::PredictLossResponse {
    let mut losses = Vec::new();
    for name in services {
        let question = if is_drain {
            Question::Drain
        } else {
            Question::Loss
        };
        losses.extend(service_loss(ctx, fleet, name, region.as_str(), question));
        tokio::task::consume_budget().await;
    }
    prediction::sum_up(losses)
}

/// Predicts the effect of losing `region` on one service. Returns `None` if the service does not
/// run in that region.
pub(crate) fn service_loss(
    ctx: &ReportingContext,
    fleet: &ActiveConfig,
    name: &ServiceName,
    region: &str,
    question: Question,
) -> Option<v1::ServiceLoss> {
    let service = fleet.file.services.get(name)?;
    let seen = ctx.snapshots.get(&service.backends.get(region)?.name);
    let mode = seen.map_or(service.breaker.mode, |seen| {
        seen.breaker.mode(&service.breaker)
    });
    let steering = &ctx
        .snapshots
        .services
        .get(name.as_str())
        .unwrap_or_default()
        .steering;
    let is_approved = || {
        service
            .backends
            .keys()
            .any(|other| other.as_str() != region && steering.has_approved(region, other.as_str()))
    };
    let obstacle = match mode {
        _ if question == Question::Drain => None,
        Mode::Shadow | Mode::Disabled | Mode::ForcedClosed => Some(Fate::Stays),
        Mode::Enforce | Mode::ForcedOpen => {
            (config::settings(service).mode == FailoverMode::Manual && !is_approved())
                .then_some(Fate::NeedsApproval)
        }
    };
    let now = ctx.what_if.demand(name);
    let peak =
        Some(demand::peak(ctx, name)).filter(|peak| demand::total(peak) > demand::total(&now));
    // A measured capacity may be outdated, so drains and outage records do not use it.
    let measured = service
        .backends
        .iter()
        .filter(|_| question == Question::Loss);
    let measured = BTreeMap::from_iter(measured.filter_map(|(region, backend)| {
        Some((region, ctx.concurrency_limits.capacity(&backend.name)?))
    }));
    let (regions, _) = write_regions::for_plan(ctx, fleet, name, 0.0);
    let writes = regions.map(|regions| Writes {
        // Writes need as much capacity as reads, so the prediction plans all requests alike.
        regions: WriteRegions {
            share: 0.0,
            ..regions
        },
        mover: match (question, service.role_check.is_some()) {
            (Question::Drain, false) => Mover::Drain,
            (Question::Drain, true) => Mover::RoleCheckDuringDrain,
            (_, true) if !service.moves_only_by_approval() => Mover::RoleCheck,
            _ => Mover::Operator,
        },
    });
    let predict = |demand: &Demand| {
        let input = input(ctx, fleet, name, service, demand);
        prediction::predict(input, &measured, writes.as_ref(), region, obstacle)
    };
    let mut loss = v1::ServiceLoss {
        service: name.to_string(),
        ..Default::default()
    };
    let current = loss.now.insert(predict(&now));
    ctx.standbys.annotate(current, service, region);
    for (other, backend) in &service.backends {
        let is_used = current
            .destinations
            .iter()
            .any(|to| to.region == other.as_str());
        if is_used && serves_slowly(ctx, &backend.name) {
            current.summary = format!("{}; {other} is slow", current.summary);
        }
    }
    loss.peak = Some(predict(peak.as_ref().unwrap_or(&now)));
    Some(loss)
}

/// Returns whether a backend is slow, but still serves most of its requests. Agents use such a region
/// if they have no other.
fn serves_slowly(ctx: &DecisionContext, name: &BackendName) -> bool {
    let now = ctx.clock.now();
    ctx.snapshots.get(name).is_some_and(|seen| {
        let lately = seen.figures.seen_since(now - SPAN).counts;
        let lost = lately.failures + lately.overloads + seen.figures.failures().abandoned;
        2 * lost < lately.requests && ctx.snapshots.is_slow(name, &seen, now)
    })
}

/// Builds the failover planner's input from a service's current state and the given demand. A
/// region that is down, failing or unreachable gets no traffic, whatever the breaker's mode.
fn input(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    name: &ServiceName,
    service: &Service,
    demand: &Demand,
) -> PlanInput {
    let seen = ctx
        .snapshots
        .services
        .get(name.as_str())
        .unwrap_or_default();
    let now = ctx.clock.now();
    let regions = service.backends.iter().map(|(region, backend)| {
        let by_load = ctx
            .shared_resources
            .load_limit(&backend.name)
            .map(|limit| limit.rate);
        let limit = ctx
            .shared_resources
            .capacity(backend)
            .into_iter()
            .chain(by_load)
            .reduce(f64::min);
        let admission = ctx
            .snapshots
            .get(&backend.name)
            .map_or(1.0, |seen| match seen.sign(now) {
                Sign::Down => 0.0,
                Sign::Failing if !serves_slowly(ctx, &backend.name) => 0.0,
                _ if ctx.standbys.is_unreachable(&backend.name) => 0.0,
                _ => Availability::for_plan(&seen.breaker, None, &service.breaker, now).admission(),
            });
        let input = RegionInput {
            capacity: limit.or_else(|| seen.steering.learned.get(region).copied()),
            configured: limit.is_some(),
            admission,
            drained: seen.steering.is_drained(region.as_str(), now),
            calm: true,
        };
        (region.clone(), input)
    });
    let origins = fleet.orders(name).into_iter().map(|order| {
        let rates = demand.get(&order).copied().unwrap_or_default();
        (order, rates)
    });
    PlanInput {
        regions: regions.collect(),
        origins: origins.collect(),
        target_utilization: config::settings(service).target_utilization,
        failback_per_second: f64::INFINITY,
    }
}
