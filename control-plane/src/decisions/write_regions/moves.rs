//! Describes a service's write region and its possible moves, and begins the switches that operators ask for.

use std::{collections::BTreeSet, time::Duration};

use fleet_config::model::{Backend, Service};
use fleet_rules::{
    Plan, Timestamp,
    health::Availability,
    ids::{RegionName, ServiceName},
    moves::Interchangeable,
    plan::{RegionOrder, whole::WriteRegions},
};
use rampmeter_api::{
    convert::{duration, timestamp},
    v1::{self, WriteMoveCause, WriteState},
};
use tokio::time::{Instant, sleep};

use super::{
    confirmations, drive, placement,
    publish::publish,
    service_of,
    switch::{self, Stage},
    with_write_region,
};
use crate::{
    aggregation::snapshots::BackendSnapshot,
    decisions::{DecisionContext, health_checks},
    state::{commands, config::ActiveConfig, events::Caller, isolation::is_isolated, journal},
    store::StoreError,
};

/// The interval at which an operator's call looks whether its switch has ended.
const POLL: Duration = Duration::from_millis(10);

/// How long beyond the wait for agents an operator's call waits for the store.
const STORED_WITHIN: Duration = Duration::from_secs(2);

/// A new placement for one service.
#[derive(Debug)]
pub(crate) struct Change {
    pub(crate) service: ServiceName,
    pub(super) to: v1::WritePlacement,
}

impl Change {
    /// Returns whether `plan` is the one that was proposed for this change.
    pub(crate) fn is_proposed_in(&self, plan: &Plan) -> bool {
        plan.homes().all(|(order, home)| {
            let region = placement::of(&self.to, order);
            order[home].as_str() == region || order.iter().all(|one| one.as_str() != region)
        })
    }
}

/// How a switch was asked for.
pub(crate) struct Request<'a> {
    pub(crate) cause: WriteMoveCause,
    pub(crate) caller: Option<&'a Caller>,
    pub(crate) force: bool,
    /// How long to wait for the role check.
    pub(crate) wait: Duration,
}

/// Returns the change that sends all writes to `region`, or else to where the fleet file says.
pub(crate) fn to_region(
    name: &ServiceName,
    service: &Service,
    region: Option<&RegionName>,
) -> Change {
    Change {
        service: name.clone(),
        to: placement::at(region.or(service.primary.as_ref())),
    }
}

/// Reads the moves that other replicas have just made, on which a drain's own move depends.
pub(crate) async fn catch_up(ctx: &DecisionContext, fleet: &ActiveConfig) {
    if with_write_region(fleet).next().is_some() && !is_isolated(ctx) {
        let _deciding = ctx.write_regions.deciding.lock().await;
        if journal::catch_up(ctx).await {
            publish(ctx, fleet).await;
        }
    }
}

/// Returns the change that takes a service's writes out of a region that has been drained. A running
/// switch counts as complete. `is_extended` says that the region was drained already.
pub(crate) fn after_drain(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    name: &ServiceName,
    (region, is_extended): (&RegionName, bool),
) -> Option<Change> {
    let service = fleet.file.service(name.as_str());
    let (placed, orders) = (current(ctx, name, service)?, fleet.orders(name));
    let published = ctx.write_regions.published();
    let running = published.decisions.get(name.as_str())?.running_switch();
    let coming = running.and_then(|switch| switch.target.as_ref());
    let mut from = coming.unwrap_or(&placed).clone();
    // The region may have become a replica since an earlier drain expired.
    let returns = from.returns.len();
    (from.returns).retain(|entry| is_extended || entry.region != region.as_str());
    let leaves = |one: &str| one == region.as_str();
    let can_serve = |other: &RegionName| can_take_writes(ctx, fleet, service, other);
    let is_leaving =
        coming.is_some() && placement::regions(&placed, &orders).contains(region.as_str());
    let to = match placement::away(&from, &orders, leaves, can_serve) {
        Some(mut to) => {
            placement::note_drain(&mut to, &from, &orders);
            to
        }
        None if is_leaving || from.returns.len() < returns => from,
        None => return None,
    };
    let service = name.clone();
    Some(Change { service, to })
}

/// Returns the change that brings back the writes which the drain of `region` has moved.
pub(crate) fn after_undrain(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    name: &ServiceName,
    region: &RegionName,
) -> Option<Change> {
    let from = current(ctx, name, fleet.file.service(name.as_str()))?;
    let to = placement::returned(&from, region.as_str())?;
    let service = name.clone();
    Some(Change { service, to })
}

/// Returns the change that an operator should approve. With a role check there is one only in
/// failover mode `manual`, because the writes otherwise follow the role.
pub(crate) fn proposal(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    name: &ServiceName,
) -> Option<Change> {
    let service = fleet.file.service(name.as_str());
    let (from, orders) = (current(ctx, name, service)?, fleet.orders(name));
    let mut to = if service.role_check.is_some() {
        let published = ctx.write_regions.published();
        let claims = published.claims.get(name.as_str());
        let claims = claims.filter(|_| service.moves_only_by_approval())?;
        following_role(service, &from, &orders, claims)?
    } else {
        let leaves = |region: &str| is_down(ctx, fleet, service, region);
        let can_serve = |other: &RegionName| can_take_writes(ctx, fleet, service, other);
        placement::away(&from, &orders, leaves, can_serve)?
    };
    to.returns.clear();
    let service = name.clone();
    Some(Change { service, to })
}

/// Returns the placement in the only region that has the role, unless the writes are there.
pub(super) fn following_role(
    service: &Service,
    from: &v1::WritePlacement,
    orders: &placement::Orders,
    claims: &v1::RoleClaims,
) -> Option<v1::WritePlacement> {
    let (region, _) = service.backends.get_key_value(claims.only_claimant()?)?;
    let to = placement::at(Some(region));
    (!placement::are_same(from, &to, orders)).then_some(to)
}

/// Returns the placement that agents follow.
pub(super) fn current(
    ctx: &DecisionContext,
    name: &ServiceName,
    service: &Service,
) -> Option<v1::WritePlacement> {
    let published = ctx.write_regions.published();
    let decision = published.decisions.get(name.as_str());
    decision
        .filter(|_| service.has_write_region())?
        .placement
        .clone()
}

/// Returns whether agents reject the writes of a write region, because its breaker is open or it
/// fails its health checks.
pub(super) fn is_down(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    service: &Service,
    region: &str,
) -> bool {
    service.backends.get(region).is_some_and(|backend| {
        let is_another_healthy = || {
            let mut all = service.backends.values();
            all.any(|other| !is_unhealthy(ctx, fleet, other))
        };
        is_shut(ctx, service, backend)
            || (is_unhealthy(ctx, fleet, backend)
                && (service.interchangeable_unasked()).is_down_if_unhealthy(is_another_healthy()))
    })
}

fn can_take_writes(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    service: &Service,
    region: &RegionName,
) -> bool {
    service.backends.get(region).is_some_and(|backend| {
        let seen = ctx.snapshots.services.get(backend.name.service());
        let now = ctx.clock.now();
        !(is_shut(ctx, service, backend)
            || is_unhealthy(ctx, fleet, backend)
            || ctx.standbys.is_unreachable(&backend.name)
            || seen.is_some_and(|seen| seen.steering.is_drained(region.as_str(), now)))
    })
}

fn is_shut(ctx: &DecisionContext, service: &Service, backend: &Backend) -> bool {
    ctx.snapshots.get(&backend.name).is_some_and(|seen| {
        let (evidence, now) = (seen.evidence.as_ref(), ctx.clock.now());
        Availability::for_plan(&seen.breaker, evidence, &service.breaker, now).admission() <= 0.0
    })
}

fn is_unhealthy(ctx: &DecisionContext, fleet: &ActiveConfig, backend: &Backend) -> bool {
    let name = &backend.name;
    ctx.shared_resources.capacity(backend) == Some(0.0)
        || ctx.snapshots.get(name).is_some_and(|seen| {
            let checks = health_checks::unhealthy(&fleet.file, name, &seen.figures);
            health_checks::is_hopeless(&fleet.file, name, &checks, None)
        })
}

/// Returns `record` with a switch to `to`. Nothing needs holding if no POP's write region changes,
/// so the placement then applies at once, and ends any running switch. An isolated replica cannot
/// know that, because it may have missed a move.
pub(super) fn switched(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    record: &v1::WriteRegion,
    Change { service: name, to }: Change,
    request: &Request<'_>,
) -> v1::WriteRegion {
    let (service, now) = (fleet.file.service(name.as_str()), ctx.clock.now());
    let last_switch = record.switch.as_ref().map_or(0, v1::WriteSwitch::term);
    let next = record.term().max(last_switch) + 1;
    // Replicas that see the same role or file begin the same switch. An operator's switch outranks
    // even those that this replica has missed.
    let term = request.caller.map_or(next, |_| next.max(now.as_millis()));
    let target = v1::WritePlacement {
        term,
        actor: request.caller.map(|c| c.actor.clone()).unwrap_or_default(),
        reason: request.caller.map(|c| c.reason.clone()).unwrap_or_default(),
        ..stamped(to, fleet, service, request.cause, now)
    };
    let from = record.placement.clone().unwrap_or_default();
    let mut record = record.clone();
    let may_have_missed = request.caller.is_some() && is_isolated(ctx);
    if !may_have_missed && placement::are_same(&from, &target, &fleet.orders(&name)) {
        if let Some(mut switch) = record.running_switch().cloned() {
            switch.cancelled = true;
            switch.outcome = format!("the writes of {name} stay, because the switch was cancelled");
            switch.replica = ctx.name.to_string();
            record.switch = Some(switch);
        }
        record.placement = Some(target);
        return record;
    }
    let timeout = match (request.cause, &service.role_check) {
        (WriteMoveCause::RoleCheck, _) => switch::FOLLOW_WITHIN,
        (_, Some(_)) => request.wait.max(switch::CONFIRM_WITHIN),
        (_, None) => switch::CONFIRM_WITHIN,
    };
    record.switch = Some(v1::WriteSwitch {
        target: Some(target),
        timeout: Some(duration(timeout)),
        force: request.force,
        replica: ctx.name.to_string(),
        ..v1::WriteSwitch::default()
    });
    let state = &mut *ctx.write_regions.state.lock();
    let key = (name.to_string(), term);
    state
        .begun_isolated
        .extend(is_isolated(ctx).then(|| key.clone()));
    state
        .callers
        .extend(request.caller.map(|c| (key, c.clone())));
    record
}

/// Notes in a new placement when and why it was made, and what the fleet file said then.
pub(super) fn stamped(
    placement: v1::WritePlacement,
    fleet: &ActiveConfig,
    service: &Service,
    cause: WriteMoveCause,
    now: Timestamp,
) -> v1::WritePlacement {
    v1::WritePlacement {
        declared_region: placement::at(service.primary.as_ref()).region,
        config_time: Some(timestamp(fleet.applied)),
        create_time: Some(timestamp(now)),
        cause: cause.into(),
        ..placement
    }
}

/// Returns the agents that may send the writes of `services`, but that this replica cannot reach
/// because it is isolated. They may follow a move that it has missed, and cannot confirm its own.
/// A role check fences them, so its service does not count.
pub(crate) fn out_of_reach<'a>(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    services: impl IntoIterator<Item = &'a ServiceName>,
) -> Vec<String> {
    let mut services = services.into_iter().map(|name| &fleet.file.services[name]);
    if is_isolated(ctx) && services.any(|one| one.has_write_region() && one.role_check.is_none()) {
        confirmations::elsewhere(ctx)
    } else {
        Vec::new()
    }
}

/// Begins an operator's switches, all at once.
pub(crate) async fn begin(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    changes: Vec<Change>,
    request: &Request<'_>,
) -> Result<(), StoreError> {
    let _deciding = ctx.write_regions.deciding.lock().await;
    journal::catch_up(ctx).await;
    let records = changes.into_iter().map(|change| {
        let name = change.service.to_string();
        commands::note(ctx, commands::IRREVERSIBLE, format!("the writes of {name}"));
        let record = drive::record_of(ctx, fleet, &change.service);
        switched(ctx, fleet, &record, change, request)
    });
    let records = records.collect();
    let stored = drive::store(ctx, records).await;
    publish(ctx, fleet).await;
    ctx.write_regions.wake.notify_one();
    stored
}

/// Waits until a service's switch has ended, or waits only for the role check.
pub(crate) async fn until_settled(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    name: &ServiceName,
    begun: Instant,
) -> Option<v1::WriteRegionStatus> {
    loop {
        let status = status(ctx, fleet, name)?;
        let is_late = begun.elapsed() > switch::CONFIRM_WITHIN + STORED_WITHIN;
        if status.state() != WriteState::Switching || is_late {
            return Some(status);
        }
        sleep(POLL).await;
    }
}

/// Returns where a service's writes go, or `None` if it has no write region.
pub(crate) fn status(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    name: &ServiceName,
) -> Option<v1::WriteRegionStatus> {
    let service = fleet.file.services.get(name);
    let service = service.filter(|service| service.has_write_region())?;
    let published = ctx.write_regions.published();
    let declared = placement::at(service.primary.as_ref());
    let decision = published.decisions.get(name.as_str());
    let placed = decision.and_then(|one| one.placement.as_ref());
    let (placed, orders) = (placed.unwrap_or(&declared), fleet.orders(name));
    let regions = placement::regions(placed, &orders);
    let claims = published.claims.get(name.as_str());
    let proposal = proposal(ctx, fleet, name);
    let proposed = proposal.iter().flat_map(|change| {
        let moved = orders.iter();
        let moved = moved.filter(|o| placement::of(placed, o) != placement::of(&change.to, o));
        moved.map(|order| placement::of(&change.to, order))
    });
    let proposed = list(proposed.collect());
    let down = regions.iter().copied();
    let down = list(
        down.filter(|one| is_down(ctx, fleet, service, one))
            .collect(),
    );
    let unclaimed = regions.iter().copied();
    let unclaimed = list(
        unclaimed
            .filter(|one| claims.is_some_and(|c| !c.has(one)))
            .collect(),
    );
    let here = list(regions.clone());
    let running = decision.and_then(|one| Some((one, one.running_switch()?)));
    let unconfirmed = decision.and_then(|one| confirmations::unconfirmed(ctx, one));
    let approval = || format!("`rampctl plan approve {name} --reason \"...\"`");
    let (state, summary) = if let Some((decision, switch)) = running {
        let target = switch.target.as_ref().unwrap_or(placed);
        let to = list(placement::regions(target, &orders));
        let stage = |agents| drive::stage(ctx, fleet, decision, agents);
        if unconfirmed.as_deref().and_then(stage) == Some(Stage::AwaitsRole) {
            let text = format!(
                "The writes of {name} are held until {to} passes the role check, for at most {} s.",
                switch.longest().as_secs()
            );
            (WriteState::AwaitingRole, text)
        } else {
            let text =
                format!("The writes of {name} are held while they move from {here} to {to}.");
            (WriteState::Switching, text)
        }
    } else if !unclaimed.is_empty() {
        let next = match proposed.as_str() {
            "" => "They follow as soon as exactly one region passes it.".to_owned(),
            to => format!("To move them to {to}, run {}.", approval()),
        };
        let text =
            format!("The writes of {name} get 503, because {unclaimed} fails the role check.");
        (WriteState::NoRole, format!("{text} {next}"))
    } else if let Some(all) = claims.filter(|claims| claims.claiming_regions.len() > 1) {
        let text = format!(
            "{} all pass the role check of {name}. Its writes stay in {here}, so demote the others.",
            all.claiming_regions.join(" and ")
        );
        (WriteState::SeveralRoles, text)
    } else if !down.is_empty() {
        let next = match proposed.as_str() {
            _ if service.role_check.is_some() => {
                "They follow the database when another region passes the role check.".to_owned()
            }
            "" => "No other region can take them now.".to_owned(),
            to => format!("Once {to} can accept writes, run {}.", approval()),
        };
        let text = format!("The writes of {name} are waiting and get 503, because {down} is down.");
        (WriteState::Down, format!("{text} {next}"))
    } else if service.role_check.is_some() && claims.is_none() {
        let text = format!("The writes of {name} go to {here}, but no agent runs its role check.");
        (WriteState::RoleUnknown, text)
    } else {
        let text = format!("The writes of {name} go to {here}.");
        (WriteState::Serving, text)
    };
    Some(v1::WriteRegionStatus {
        service: name.to_string(),
        regions: regions.into_iter().map(str::to_owned).collect(),
        state: state.into(),
        summary,
        moved: !placement::are_same(placed, &declared, &orders),
        decision: decision.cloned(),
        claims: claims.cloned(),
        proposed_region: proposed,
        unconfirmed_agents: unconfirmed.unwrap_or_default(),
    })
}

/// Describes each change of `failover.primary` that the writes have not followed. Nobody waits for
/// such a switch, and it is not repeated.
pub(crate) fn failed_changes(ctx: &DecisionContext, fleet: &ActiveConfig) -> Vec<String> {
    let published = ctx.write_regions.published();
    let failed = published.decisions.values().filter_map(|record| {
        let (_, service) = service_of(fleet, record)?;
        let switch = record.switch.as_ref()?;
        let target = switch.target.as_ref()?;
        let is_declared = target.cause() == WriteMoveCause::FleetFile
            && target.declared_region == placement::at(service.primary.as_ref()).region;
        (is_declared && switch.cancelled && target.term > record.term())
            .then(|| format!("failover.primary has changed, but {}", switch.outcome))
    });
    failed.collect()
}

pub(super) fn list(regions: BTreeSet<&str>) -> String {
    Vec::from_iter(regions).join(" and ")
}

/// Returns the write regions that a service's plan must respect, and those that an approval would
/// lead to. `demand` is the service's requests per second.
pub(crate) fn for_plan(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    name: &ServiceName,
    demand: f64,
) -> (Option<WriteRegions>, Option<WriteRegions>) {
    let service = fleet.file.service(name.as_str());
    if !service.has_write_region() {
        return (None, None);
    }
    let placed = current(ctx, name, service);
    let placed = placed.unwrap_or_else(|| placement::at(service.primary.as_ref()));
    let orders = fleet.orders(name);
    let writes = writes_per_second(ctx, service, &placement::regions(&placed, &orders));
    let of = |placed: &v1::WritePlacement, interchangeable| {
        let index = |order: &RegionOrder| {
            let region = placement::of(placed, order);
            let at = order.iter().position(|one| one.as_str() == region)?;
            Some((order.clone(), at))
        };
        WriteRegions {
            interchangeable,
            of: orders.iter().filter_map(index).collect(),
            share: (writes / demand.max(f64::MIN_POSITIVE)).min(1.0),
        }
    };
    let proposal = proposal(ctx, fleet, name);
    (
        Some(of(&placed, service.interchangeable_unasked())),
        proposal.map(|change| of(&change.to, Interchangeable::Never)),
    )
}

/// Estimates the rate of a service's writes from the demand for its write `regions`.
fn writes_per_second(ctx: &DecisionContext, service: &Service, regions: &BTreeSet<&str>) -> f64 {
    let backends = regions.iter().filter_map(|one| service.backends.get(*one));
    let rates = backends.filter_map(|backend| {
        let seen = ctx.snapshots.get(&backend.name)?;
        let demand = seen.figures.demand_milli as f64 / 1e3;
        Some(demand * (1.0 - share_of_reads(&seen)?))
    });
    rates.sum()
}

/// Returns the share of a backend's demand that is reads, unless it has no demand.
pub(crate) fn share_of_reads(seen: &BackendSnapshot) -> Option<f64> {
    let agents = seen.figures.candidates.iter();
    let all: f64 = agents.clone().map(|agent| agent.demand).sum();
    let reads: f64 = agents.map(|agent| agent.idempotent).sum();
    (all > 0.0).then(|| (reads / all).min(1.0))
}
