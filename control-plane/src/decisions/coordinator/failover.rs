//! Computes a service's failover plan from its regions' breakers and capacities, and from the
//! demand at all replicas' agents.

mod bursts;
mod demand_floor;
mod regions;
mod unseen_demand;

use std::collections::BTreeMap;

use fleet_config::model::Service;
use fleet_rules::{
    BackendName, ByPriority, PopId, Version,
    capacity::LearnedCapacity,
    ids::{RegionName, ServiceName},
    plan::{OriginPlan, RegionOrder},
    rules::{Exception, Mechanism},
    steering::{Drill, DrillState, Observed, SteeringInput, SteeringSettings, SteeringStep},
};

use self::{bursts::BurstFilter, demand_floor::DemandFloor, regions::Regions};
use super::{
    CALM, HOT,
    circumstances::Circumstances,
    evaluation::{Evaluation, Next, Wait},
};
use crate::{
    aggregation::statistics::services::DEMAND_SPAN,
    decisions::{
        DecisionContext,
        commit::{ATTEMPTS, Attempt, ServiceRecord},
        drills, records, write_regions,
    },
    state::{
        config::{self, ActiveConfig},
        store_calls,
    },
    store::{ServiceView, StoreError},
};

/// The largest relative change in a service's demand between two evaluations that still counts as
/// steady. After a larger change, the service is evaluated more often.
const STEADY: f64 = 0.2;

/// The threshold for detecting that traffic has failed over. A group of POPs has failed over if the
/// failover plan sends less than this share of its requests to its first-choice region.
const HOME: f64 = 0.99;

/// The coordinator's state for one service between evaluations.
#[derive(Debug)]
pub(super) struct ServiceSteering {
    /// The service's failover state and its version, as last read from the store.
    known: ServiceRecord,
    /// The version of the newest record whose author cannot have known more about the breakers than this replica.
    checked: Option<Version>,
    /// The version of each region's breaker when the failover plan was last computed. A different
    /// version means that the plan must be recomputed.
    breakers: BTreeMap<RegionName, Version>,
    /// The capacity of each region that has none configured, as estimated from the traffic that the
    /// region has served.
    capacities: BTreeMap<RegionName, LearnedCapacity>,
    /// The service's demand at the last evaluation, in requests per second.
    demand: f64,
    floor: DemandFloor,
    bursts: BurstFilter,
}

impl Evaluation {
    /// Returns this replica's statistics for the service, or `None` if it has had no activity.
    pub(super) fn own_service_view(&self) -> Option<ServiceView> {
        own_view(&self.ctx, &self.service.name, &self.fleet)
    }

    /// Takes in the service's record and the other replicas' quotas, and returns the sum of their statistics.
    fn update_service(&mut self, known: ServiceRecord, service: &Service) -> ServiceView {
        let others = &self.service.others;
        if service.quota.is_some() {
            let quotas = others.iter().map(|(id, view)| (id, &view.quotas));
            self.ctx.quotas.learn(&known.name, quotas);
        }
        let held = match &mut self.memory.steering {
            Some(held) => {
                held.known = known;
                held
            }
            none => none.insert(ServiceSteering::new(known)),
        };
        let replicas = others.iter().map(|(id, _)| id.clone()).collect();
        held.floor.follow_replicas(replicas, self.ctx.clock.now());
        // Scale down each other replica's statistics by the share of its agents that have since
        // moved to this replica. Otherwise those agents would be counted twice.
        let moved = &self.circumstances.moved;
        let others = others.iter().map(|(replica, view)| {
            let left = 1.0 - moved.get(replica).copied().unwrap_or_default();
            let mut view = view.clone();
            for demand in view.origins.values_mut() {
                *demand = ByPriority(demand.0.map(|rate| rate * left));
            }
            view
        });
        others.sum()
    }

    /// Returns whether the failover plan must be recomputed, because the backend's breaker has changed since
    /// the plan was made.
    pub(super) fn is_unsettled_by(&self, backend: &BackendName) -> bool {
        let held = self.memory.steering.as_ref();
        held.zip(self.ctx.snapshots.get(backend))
            .is_some_and(|(held, seen)| {
                held.breakers.get(backend.region()) != Some(&seen.breaker.version)
            })
    }

    /// Returns whether requests are queueing at any region of the service. If so, failed-over
    /// traffic should return to its own region immediately.
    fn is_any_region_full(&self, service: &Service) -> bool {
        let mut backends = service.backends.values();
        backends.any(|backend| self.queue(&backend.name).is_full)
    }

    /// Returns whether the measured demand may lack some agents, because their replica has disappeared,
    /// they have just moved to this replica, or their replica has not yet returned to the store.
    fn may_miss_agents(&self) -> bool {
        let moved = &self.circumstances.moved;
        self.ctx.peers.has_missing()
            || moved.values().any(|share| *share > 0.0)
            || store_calls::has_just_recovered(self.ctx.as_ref())
    }

    /// Evaluates the service and commits its failover plan. Returns when its next evaluation is due.
    pub(super) async fn steer(&mut self) -> Result<Wait, StoreError> {
        let (ctx, fleet) = (self.ctx.clone(), &self.fleet.clone());
        let name = &self.service.name.clone();
        let service = fleet.file.service(name.as_str());
        let Some(known) = ctx.records.service(name) else {
            return Ok(self.await_record(name.clone().into()));
        };
        let others = self.update_service(known, service);
        // Compute no failover plan until agents have had time to reconnect at start-up. Agents keep
        // copies of operators' region drains and may restore them if the store has lost its data.
        // The first plan must respect those drains.
        if !*ctx.settled.borrow() {
            return Ok(HOT.into());
        }
        let mut backends = service.backends.values().map(|backend| &backend.name);
        if let Some(unread) = backends.find(|name| !ctx.records.has_backend(name)) {
            return Ok(self.await_record(unread.clone().into()));
        }
        let is_full = self.is_any_region_full(service);
        let may_miss_agents = self.may_miss_agents();
        let own = self.service.own.take();
        let own = own.or_else(|| self.own_service_view());
        let Some(held) = &mut self.memory.steering else {
            return Ok(CALM.into());
        };
        let figures: ServiceView = own.into_iter().chain([others]).sum();
        ctx.snapshots.services.show_figures(name, figures.clone());
        let mut settings = config::settings(service);
        // Return failed-over traffic to its own region at once, rather than gradually, if any
        // region is overloaded. Do the same just after a store outage, because agents may already
        // have moved the traffic back by themselves.
        let is_default =
            settings.failback_per_second == SteeringSettings::default().failback_per_second;
        if is_default && (is_full || store_calls::has_just_recovered(ctx.as_ref())) {
            settings.failback_per_second = f64::INFINITY;
        }
        held.forget_gone_regions(ctx.as_ref(), fleet, service, &figures)
            .await?;
        let regions = Regions::read(ctx.as_ref(), service);
        if is_default && let Some(rate) = regions.failback_after_short_outage() {
            settings.failback_per_second = settings.failback_per_second.max(rate);
        }
        let cut_off = cut_off(ctx.as_ref(), fleet, name, &self.circumstances);
        held.learn(&regions);
        let now = ctx.clock.now();
        if may_miss_agents && Mechanism::DemandFloor.decides() {
            held.floor.hold(now);
        }
        let demand =
            unseen_demand::add(ctx.as_ref(), fleet, name, of_orders(fleet, name, &figures));
        let (writes, proposed_writes) =
            write_regions::for_plan(ctx.as_ref(), fleet, name, figures.demand().total());
        let mut observed = Observed {
            writes,
            proposed_writes,
            regions: regions.inputs(),
            demand: held.floor.apply(demand, now),
            // Only the replica whose name sorts first commits the region capacities that it has
            // learned from traffic. Each replica has observed a different period, so several
            // replicas would keep overwriting each other's values.
            learned: if ctx.peers.is_first(&ctx.name) {
                held.learned()
            } else {
                BTreeMap::new()
            },
            cut_off,
            drill: held
                .known
                .steering
                .running_drill()
                .map(|drill| drills::observe(ctx.as_ref(), fleet, drill, &figures)),
        };
        ctx.standbys
            .leave_out(&mut observed, service, &held.known.steering, now);
        regions.raise_autoscaled(&ctx.peers, &mut observed, &held.known.steering, &settings);
        let is_excess =
            regions.could_queue_excess(&ctx.peers, &observed, &held.known.steering, &settings);
        held.bursts.apply(
            &mut observed.demand,
            is_excess && Exception::Burst.decides(),
            now,
        );
        let step = held
            .decide(&ctx, fleet, &settings, (&regions, &observed))
            .await?;
        held.breakers = regions.versions();
        let demand = figures.demand().total();
        let before = std::mem::replace(&mut held.demand, demand);
        let jumps = has_jumped(before, demand);
        let steering = &held.known.steering;
        let rehearsed = steering.running_drill().is_some();
        if rehearsed {
            // Evaluate the service's backends frequently during a failover drill (a simulated
            // outage), so that the drill's abort conditions are checked in time.
            for backend in service.backends.values() {
                let next = Next::Extra(backend.name.clone(), self.circumstances.hot);
                self.next.push(next);
            }
        } else if let Some(drill) = &steering.drill {
            let seen = ctx.snapshots.get(&drill.backend);
            let now = ctx.clock.now();
            if seen.is_some_and(|seen| drills::left_behind(drill, &seen.breaker, now)) {
                ctx.evaluation_queue.urge([drill.backend.clone()]);
            }
        }
        let hot = jumps || rehearsed || !regions.all_closed() || held.away_from_home();
        let time = if hot {
            HOT
        } else if figures.is_idle() {
            self.circumstances.idle
        } else {
            CALM
        };
        let deadline = step.and_then(|step| step.wake_at);
        Ok(Wait { time, deadline })
    }
}

impl ServiceSteering {
    fn new(known: ServiceRecord) -> Self {
        Self {
            known,
            checked: None,
            breakers: BTreeMap::new(),
            capacities: BTreeMap::new(),
            demand: 0.0,
            floor: DemandFloor::default(),
            bursts: BurstFilter::default(),
        }
    }

    /// Computes the service's next failover state and commits it to the store. Returns `None` if
    /// another replica committed first on every attempt, or if a breaker turns out to have changed.
    async fn decide(
        &mut self,
        ctx: &DecisionContext,
        fleet: &ActiveConfig,
        settings: &SteeringSettings,
        (regions, observed): (&Regions, &Observed),
    ) -> Result<Option<SteeringStep>, StoreError> {
        for _ in 0..ATTEMPTS {
            if self.may_know_less(observed) {
                let service = fleet.file.service(self.known.name.as_str());
                let backends = service.backends.values().map(|one| one.name.clone().into());
                records::read(ctx, fleet, backends.collect()).await?;
                self.checked = self.known.version;
                if Regions::read(ctx, service).versions() != regions.versions() {
                    return Ok(None);
                }
            }
            let input = SteeringInput::Tick(observed);
            let now = ctx.clock.now();
            let attempt = self.known.try_commit(ctx, settings, input, now, None);
            match attempt.await? {
                Attempt::Done(step) => {
                    self.checked = self.known.version;
                    return Ok(Some(step));
                }
                Attempt::Unchanged(step) => return Ok(Some(step)),
                Attempt::Lost => {}
            }
        }
        Ok(None)
    }

    /// Returns whether another replica's plan admits less to a region than this replica would. That replica may
    /// know of an open breaker whose announcement has not arrived here.
    fn may_know_less(&self, observed: &Observed) -> bool {
        let steering = &self.known.steering;
        let plans = steering.plan.iter().chain(&steering.proposed);
        let mut stored = plans.flat_map(|plan| &plan.regions);
        self.checked != self.known.version
            && stored.any(|(region, stored)| {
                let own = observed.regions.get(region);
                own.is_some_and(|own| own.admission > stored.admission)
            })
    }

    /// Cleans up after regions that have been removed from the service's configuration: clears
    /// their drains, and stops a failover drill that targets one of them.
    async fn forget_gone_regions(
        &mut self,
        ctx: &DecisionContext,
        fleet: &ActiveConfig,
        service: &Service,
        figures: &ServiceView,
    ) -> Result<(), StoreError> {
        let settings = &config::settings(service);
        self.capacities
            .retain(|region, _| service.backends.contains_key(region));
        let drains = self.known.steering.drains.keys();
        let gone = drains.filter(|region| !service.backends.contains_key(*region));
        for region in gone.cloned().collect::<Vec<_>>() {
            let input = SteeringInput::Drain(region, None);
            let now = ctx.clock.now();
            // If another replica commits first, the drain is cleared at the service's next
            // evaluation instead.
            self.known
                .try_commit(ctx, settings, input, now, None)
                .await?;
        }
        let drill = self.known.steering.running_drill();
        let gone = |drill: &&Drill| !service.backends.contains_key(drill.backend.region());
        if let Some(drill) = drill.filter(gone) {
            let seen = drills::observe(ctx, fleet, drill, figures);
            let input = SteeringInput::EndDrill(DrillState::Stopped, &seen);
            let now = ctx.clock.now();
            self.known
                .try_commit(ctx, settings, input, now, None)
                .await?;
        }
        Ok(())
    }

    fn learn(&mut self, regions: &Regions) {
        for (region, served, at) in regions.served() {
            let held = &self.known.steering.learned;
            let learning = self.capacities.entry(region.clone()).or_insert_with(|| {
                let known = held.get(region);
                known.map_or_else(LearnedCapacity::default, |known| {
                    LearnedCapacity::resume(*known)
                })
            });
            learning.observe(served, at);
        }
    }

    fn learned(&self) -> BTreeMap<RegionName, f64> {
        let known = self.capacities.iter();
        known
            .filter_map(|(region, learned)| Some((region.clone(), learned.capacity()?)))
            .collect()
    }

    /// Returns whether the failover plan sends some traffic away from its first-choice region, or
    /// sheds it. Demand must then be tracked closely, because other regions are closer to their
    /// capacity or requests are being rejected.
    fn away_from_home(&self) -> bool {
        let plan = self.known.steering.plan.iter();
        let mut origins = plan.flat_map(|plan| plan.origins.values());
        let home = |origin: &OriginPlan| origin.home_share() >= HOME;
        origins.any(|origin| origin.demand > 0.0 && !home(origin))
    }
}

/// Returns whether a service's demand has changed by more than [`STEADY`], and by more than chance explains.
fn has_jumped(before: f64, demand: f64) -> bool {
    let larger = before.max(demand);
    let deviation = (larger / DEMAND_SPAN.as_secs_f64()).sqrt();
    (demand - before).abs() > (STEADY * larger).max(2.0 * deviation)
}

/// Estimates how much demand comes from POPs that are cut off from their first-choice region. A POP
/// is cut off if its own breaker blocks the region while the fleet-wide breaker does not. Returns a
/// share from 0 to 1 for each group of POPs with the same region order.
fn cut_off(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    name: &ServiceName,
    population: &Circumstances,
) -> BTreeMap<RegionOrder, f64> {
    let mut shares = BTreeMap::new();
    let service = fleet.file.services.get(name);
    for (region, backend) in service.iter().flat_map(|service| &service.backends) {
        let Some(seen) = ctx.snapshots.get(&backend.name) else {
            continue;
        };
        let now = ctx.clock.now();
        let pops = &seen.breaker.pops;
        let shut = |pop: &PopId| pops.get(pop).is_some_and(|own| own.admission(now) <= 0.0);
        if seen.breaker.fleet.admission(now) <= 0.0 || !pops.keys().any(shut) {
            continue;
        }
        for order in fleet.orders(name) {
            let settings = fleet.file.service(name.as_str());
            let followed = write_regions::of_order(ctx, name, settings, &order)
                .filter(|_| settings.interchangeable.reads_follow_writes());
            if followed.as_ref().or(order.first()) != Some(region) {
                continue;
            }
            let of_order = |pop: &PopId| fleet.order(pop, name) == order;
            let wants = seen.figures.candidates.iter().filter(|c| of_order(&c.pop));
            let demand = wants.clone().map(|c| c.demand).sum::<f64>();
            let shut_out = wants.filter(|c| shut(&c.pop)).map(|c| c.demand);
            let by_demand = shut_out.sum::<f64>() / demand.max(1e-9);
            // Take the larger of two estimates of the traffic from POPs that cannot use this
            // region: their share of the demand, and their share of the agents. The first alone may
            // be too low, because it is computed from a truncated list of agents.
            let part = by_demand.max(population.share(of_order, shut));
            if part > 0.0 {
                shares.insert(order, part.min(1.0));
            }
        }
    }
    shares
}

/// Returns this replica's statistics for a service, or `None` if it has had no activity.
fn own_view(
    ctx: &DecisionContext,
    name: &ServiceName,
    fleet: &ActiveConfig,
) -> Option<ServiceView> {
    let order = |pop: &PopId| fleet.order(pop, name);
    let figures = &ctx.statistics;
    let now = ctx.clock.now();
    let seen = ctx.snapshots.services.get(name.as_str());
    let drill = seen.as_ref().and_then(|seen| seen.steering.running_drill());
    let id = drill.map(|drill| drill.id.as_str());
    let view = figures.services.view(name, order, id, now);
    let view = view.map(|view| ServiceView {
        latency: match drill {
            Some(_) => figures.recent_latency(name, now),
            None => Vec::new(),
        },
        ..view
    });
    let service = fleet.file.services.get(name);
    let throttle = service.and_then(|service| service.quota.as_ref());
    let quotas = throttle.map(|throttle| ctx.quotas.snapshot(name, throttle.rate));
    match quotas.filter(|quotas| !quotas.is_empty()) {
        None => view,
        Some(quotas) => Some(ServiceView {
            quotas,
            ..view.unwrap_or_default()
        }),
    }
}

/// Returns a service's demand, grouped by the order in which the sending POPs prefer its regions.
/// Orders that are not in the current configuration are left out, because their regions may no
/// longer exist.
fn of_orders(
    fleet: &ActiveConfig,
    name: &ServiceName,
    figures: &ServiceView,
) -> BTreeMap<RegionOrder, ByPriority> {
    let orders = fleet.orders(name).into_iter();
    let with_demand = orders.map(|order| {
        let demand = figures.origins.get(&order).copied();
        (order, demand.unwrap_or_default())
    });
    with_demand.collect()
}

#[cfg(test)]
mod tests {
    use super::has_jumped;

    #[test]
    fn the_chance_arrivals_of_thin_traffic_are_no_jump() {
        for (before, demand) in [(3.0, 4.3), (1.0, 0.3), (10.0, 7.0), (100.0, 115.0)] {
            assert!(!has_jumped(before, demand), "{before} to {demand}");
        }
        for (before, demand) in [(0.0, 2.0), (3.0, 9.0), (100.0, 130.0), (100.0, 75.0)] {
            assert!(has_jumped(before, demand), "{before} to {demand}");
        }
    }
}
