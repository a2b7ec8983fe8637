//! Converts the breaker states and capacities of a service's regions into inputs for its failover
//! plan.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use fleet_config::model::{Backend, Service};
use fleet_rules::{
    Circuit, Mode, Steering, Timestamp, Version,
    health::Availability,
    ids::RegionName,
    plan::{Plan, RegionInput},
    rules::Exception,
    steering::{Observed, SteeringSettings},
};

use crate::{
    aggregation::snapshots::BackendSnapshot,
    decisions::{DecisionContext, autoscaling},
    state::peers::Peers,
};

/// How old request counts must be before they are used to measure the rate that a region serves.
/// Newer counts are incomplete, because agents' reports arrive up to two seconds late.
const COMPLETE_AFTER: Duration = Duration::from_secs(2);

const SECOND: Duration = Duration::from_secs(1);

/// The breaker states and capacities of all regions of one service at one moment, from which its
/// failover plan is computed.
pub(super) struct Regions {
    regions: BTreeMap<RegionName, Region>,
    now: Timestamp,
}

struct Region {
    /// The backend's last evaluated state, or `None` before its first evaluation.
    seen: Option<Arc<BackendSnapshot>>,
    input: RegionInput,
    /// Whether the rate that the region currently serves can be used to learn its capacity.
    shows_capacity: bool,
    /// Whether the learned concurrency limit can protect the region from demand above its capacity.
    may_queue: bool,
    /// Whether the region's capacity may rise so that its autoscaler sees the demand.
    is_autoscaled: bool,
}

impl Regions {
    pub(super) fn read(ctx: &DecisionContext, service: &Service) -> Self {
        let now = ctx.clock.now();
        let is_empty = |backend: &Backend| ctx.shared_resources.capacity(backend) == Some(0.0);
        // Check whether all regions have no endpoints. A region without endpoints normally gets no
        // traffic. If all are empty, however, the failover plan rejects no requests, so that the
        // first endpoint to appear gets requests immediately.
        let are_all_empty = service.backends.values().all(is_empty);
        let regions = service.backends.iter().map(|(region, backend)| {
            let seen = ctx.snapshots.get(&backend.name);
            let by_load = ctx
                .shared_resources
                .load_limit(&backend.name)
                .map(|limit| limit.rate);
            let capacity = ctx
                .shared_resources
                .capacity(backend)
                .filter(|_| !is_empty(backend));
            let capacity = capacity.into_iter().chain(by_load).reduce(f64::min);
            // Ignore the region's capacity in SHADOW (observe-only) mode. With a capacity, the
            // failover plan could make agents move or reject traffic, which must not happen in this
            // mode.
            let capacity = capacity.filter(|_| service.breaker.mode != Mode::Shadow);
            let mut read = Region::read(seen, capacity, service, now);
            if is_empty(backend) && !are_all_empty {
                read.input.admission = 0.0;
                read.shows_capacity = false;
            }
            // A recovery ramp and the backend's own load reports remain strict bounds.
            read.may_queue = by_load.is_none()
                && read.input.admission >= 1.0
                && service.breaker.overload_throttle
                && service.breaker.mode == Mode::Enforce;
            read.is_autoscaled = read.may_queue && backend.capacity_rps_per_endpoint.is_some();
            (region.clone(), read)
        });
        Self {
            regions: regions.collect(),
            now,
        }
    }

    pub(super) fn inputs(&self) -> BTreeMap<RegionName, RegionInput> {
        let regions = self.regions.iter();
        regions.map(|(name, r)| (name.clone(), r.input)).collect()
    }

    /// Raises the capacity of the autoscaled regions in `observed` if the plan would otherwise shed.
    /// That is safe only while every agent enforces the learned concurrency limit.
    pub(super) fn raise_autoscaled(
        &self,
        peers: &Peers,
        observed: &mut Observed,
        steering: &Steering,
        settings: &SteeringSettings,
    ) {
        let autoscaled = self
            .regions
            .iter()
            .filter(|(_, region)| region.is_autoscaled);
        let autoscaled: Vec<_> = autoscaled.map(|(name, _)| name).collect();
        if autoscaled.is_empty()
            || !peers.all_enforce_learned_limits()
            || !Exception::Autoscaled.decides()
        {
            return;
        }
        let factor =
            autoscaling::capacity_factor(observed, &autoscaled, steering, settings, self.now);
        for (name, region) in &mut observed.regions {
            if autoscaled.contains(&name) {
                region.capacity = region.capacity.map(|capacity| factor * capacity);
            }
        }
    }

    /// Returns whether the plan would start to shed for demand that agents could queue instead. That
    /// is never the case during a failover, when a standby's capacity is a strict bound.
    pub(super) fn could_queue_excess(
        &self,
        peers: &Peers,
        observed: &Observed,
        steering: &Steering,
        settings: &SteeringSettings,
    ) -> bool {
        self.regions.values().any(|region| region.input.configured)
            && self.regions.values().all(|region| region.may_queue)
            && steering.drains.is_empty()
            && !steering.plan.as_ref().is_some_and(Plan::sheds)
            && peers.all_enforce_learned_limits()
            && autoscaling::next_plan(observed, steering, settings, self.now).sheds()
    }

    /// Returns the version of each region's breaker, so that the caller can later tell whether a
    /// breaker has changed since the failover plan was computed.
    pub(super) fn versions(&self) -> BTreeMap<RegionName, Version> {
        let version = |(name, region): (&RegionName, &Region)| {
            let seen = region.seen.as_ref()?;
            Some((name.clone(), seen.breaker.version))
        };
        self.regions.iter().filter_map(version).collect()
    }

    /// Returns the measurements from which regions' capacities are estimated. There is one for each
    /// healthy region without a configured capacity. It holds the region's name, the requests per
    /// second that it served, and the time of measurement.
    pub(super) fn served(&self) -> impl Iterator<Item = (&RegionName, f64, Timestamp)> {
        let to_learn = |region: &Region| region.shows_capacity && !region.input.configured;
        let regions = self.regions.iter().filter(move |(_, r)| to_learn(r));
        regions.filter_map(|(name, region)| {
            let to = self.now - COMPLETE_AFTER;
            let seen = region.seen.as_ref()?;
            let mut served = 0;
            for pop in &seen.figures.fleet.pops {
                let since = pop.total.total_since(to - SECOND);
                let counts = since.saturating_sub(pop.total.total_since(to));
                served +=
                    counts.requests - (counts.failures + counts.overloads).min(counts.requests);
            }
            Some((name, served as f64 / SECOND.as_secs_f64(), self.now))
        })
    }

    /// Returns the share of the demand per second at which a failback lasts as long as the outage that has just
    /// ended. That is as long as its ramp, or without one, as its last open period.
    pub(super) fn failback_after_short_outage(&self) -> Option<f64> {
        let seen = self.regions.values().filter_map(|r| r.seen.as_ref());
        let lengths = seen.filter_map(|seen| match seen.breaker.fleet {
            Circuit::Closed {
                ramp: Some(ramp), ..
            } => Some(ramp.duration),
            Circuit::Closed {
                since, last_open, ..
            } => Some(last_open)
                .filter(|open| !open.is_zero() && self.now.since(since) < *open + 2 * SECOND),
            Circuit::Open { .. } | Circuit::HalfOpen { .. } => None,
        });
        Some(lengths.max()?.max(SECOND).as_secs_f64().recip())
    }

    /// Returns whether every region's breaker is CLOSED and not ramping up.
    pub(super) fn all_closed(&self) -> bool {
        let mut seen = self.regions.values().filter_map(|r| r.seen.as_ref());
        seen.all(|seen| seen.breaker.is_steady())
    }
}

impl Region {
    fn read(
        seen: Option<Arc<BackendSnapshot>>,
        capacity: Option<f64>,
        service: &Service,
        now: Timestamp,
    ) -> Self {
        let region = seen.as_ref().map_or(Availability::admitting(1.0), |seen| {
            Availability::for_plan(&seen.breaker, seen.evidence.as_ref(), &service.breaker, now)
        });
        Self {
            input: RegionInput {
                capacity,
                configured: capacity.is_some(),
                admission: region.admission(),
                drained: false,
                calm: !region.is_failing(),
            },
            shows_capacity: region.shows_capacity(),
            may_queue: false,
            is_autoscaled: false,
            seen,
        }
    }
}
