//! Describes a service's write region, for operators and for the failover plan.

use std::collections::BTreeSet;

use fleet_config::model::Service;
use fleet_rules::{
    ids::ServiceName,
    moves::Interchangeable,
    plan::{RegionOrder, whole::WriteRegions},
};
use rampmeter_api::v1::{self, WriteMoveCause, WriteState};

use super::{confirmations, drive, moves, placement, service_of, switch::Stage};
use crate::{
    aggregation::snapshots::BackendSnapshot, decisions::DecisionContext,
    state::config::ActiveConfig,
};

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
    let proposal = moves::proposal(ctx, fleet, name);
    let proposed = proposal.iter().flat_map(|change| {
        let moved = orders.iter();
        let moved = moved.filter(|o| placement::of(placed, o) != placement::of(&change.to, o));
        moved.map(|order| placement::of(&change.to, order))
    });
    let proposed = list(proposed.collect());
    let down = regions.iter().copied();
    let down = list(
        down.filter(|one| moves::is_down(ctx, fleet, service, one))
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
    let placed = moves::current(ctx, name, service);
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
    let proposal = moves::proposal(ctx, fleet, name);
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
