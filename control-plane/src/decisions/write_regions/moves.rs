//! Begins the switches that operators ask for, and finds the move to propose when a write region is
//! down.

use std::time::Duration;

use fleet_config::model::{Backend, Service};
use fleet_rules::{
    Plan, Timestamp,
    health::Availability,
    ids::{RegionName, ServiceName},
};
use rampmeter_api::{
    convert::{duration, timestamp},
    v1::{self, WriteMoveCause, WriteState},
};
use tokio::time::{Instant, sleep};

use super::{confirmations, drive, placement, publish::publish, status, switch, with_write_region};
use crate::{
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
