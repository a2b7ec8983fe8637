//! Publishes the write regions and the results of role checks, and records the switches that end.

use std::{collections::BTreeMap, sync::Arc};

use fleet_rules::{AgentId, ids::ServiceName};
use prost::Message;
use rampmeter_api::v1::{self, WriteMoveCause};

use super::{Published, confirmations::share, placement, roles, service_of};
use crate::{
    decisions::DecisionContext,
    state::{config::ActiveConfig, events, journal},
};

/// Tells this replica's agents and the other replicas what has changed.
pub(super) async fn publish(ctx: &DecisionContext, fleet: &ActiveConfig) {
    let checkers = ctx.write_regions.published().checkers.clone();
    publish_with(ctx, fleet, checkers).await;
}

pub(super) async fn publish_with(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    checkers: Arc<BTreeMap<AgentId, Vec<String>>>,
) {
    let before = ctx.write_regions.changed.borrow().clone();
    let all = Vec::from_iter(ctx.journal.lock().write_regions.all().cloned());
    let decisions = BTreeMap::from_iter(all.iter().map(|one| (one.service.clone(), one.clone())));
    let results = own_results(ctx, &checkers);
    let claims = claims(ctx, fleet, &decisions, &results);
    let message = v1::ConnectResponse {
        write_regions: Some(Box::new(v1::WriteRegions {
            decisions: all,
            claims: claims.values().cloned().collect(),
            checked_services: Vec::new(),
        })),
        ..Default::default()
    };
    let published = Arc::new(Published {
        decisions,
        claims,
        checkers,
        message: message.encode_to_vec().into(),
    });
    let is_changed = |service: &String| {
        before.as_ref().is_some_and(|before| {
            before.decisions.get(service) != published.decisions.get(service)
                || before.claims.get(service) != published.claims.get(service)
        })
    };
    let changed = Vec::from_iter(published.decisions.keys().filter(|one| is_changed(one)));
    let news = ended_here(ctx, before.as_deref(), &published);
    if before.as_ref() != Some(&published) {
        let changed = changed.iter().flat_map(|service| ServiceName::new(service));
        let changed = Vec::from_iter(changed);
        ctx.write_regions
            .changed
            .send_replace(Some(published.clone()));
        journal::announce(ctx);
        let services = changed
            .iter()
            .filter_map(|name| fleet.file.services.get(name));
        let backends = services.flat_map(|service| service.backends.values());
        let queue = &ctx.evaluation_queue;
        queue.urge(backends.map(|backend| backend.name.clone()));
        queue.urge_services(changed);
    }
    // An agent that connects after this count is sent the switch before it serves any write.
    share(ctx, &published, &changed, results);
    let appends = news
        .into_iter()
        .map(|(service, event)| events::append(ctx, service, vec![event.encode_to_vec().into()]));
    futures_util::future::join_all(appends).await;
}

/// Returns the latest results of this replica's checking agents.
fn own_results(
    ctx: &DecisionContext,
    checkers: &BTreeMap<AgentId, Vec<String>>,
) -> Vec<v1::RoleClaims> {
    let results = &mut ctx.write_regions.state.lock().results;
    results.retain(|agent, (number, claims)| {
        let checked = checkers.get(agent).map_or(&[][..], Vec::as_slice);
        claims.retain(|one| checked.contains(&one.service));
        let session = ctx.sessions.get(agent);
        !claims.is_empty() && session.is_some_and(|session| session.number == *number)
    });
    results.values().flat_map(|(_, all)| all).cloned().collect()
}

/// Combines the results of all replicas' agents.
fn claims(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    decisions: &BTreeMap<String, v1::WriteRegion>,
    own: &[v1::RoleClaims],
) -> BTreeMap<String, v1::RoleClaims> {
    let state = ctx.write_regions.state.lock();
    let others = state.others.iter().flat_map(|(_, other)| &other.claims);
    let mut by_service = BTreeMap::<&str, Vec<_>>::new();
    for result in own.iter().chain(others) {
        by_service.entry(&result.service).or_default().push(result);
    }
    let combined = by_service.into_iter().filter_map(|(name, results)| {
        let record = decisions.get(name)?;
        let (service_name, service) = service_of(fleet, record)?;
        service.role_check.as_ref()?;
        let orders = fleet.orders(service_name);
        let used = placement::regions(record.placement.as_ref()?, &orders);
        let regions = service.backends.keys().map(|region| region.as_str());
        let all = roles::majority(name, regions, &results, |region| used.contains(region));
        Some((name.to_owned(), all))
    });
    combined.collect()
}

/// Returns the events for the switches that this replica has ended since `before`.
fn ended_here(
    ctx: &DecisionContext,
    before: Option<&Published>,
    published: &Published,
) -> Vec<(ServiceName, v1::Event)> {
    let ended = published.decisions.values().filter_map(|record| {
        let was_running = before?.decisions.get(&record.service)?.running_switch()?;
        let switch = record.switch.as_ref()?;
        let is_ours = switch.replica == ctx.name.as_str() && switch.term() == was_running.term();
        (is_ours && !switch.outcome.is_empty()).then_some(())?;
        let kind = if switch.cancelled {
            v1::EventKind::WritesStayed
        } else {
            v1::EventKind::WritesMoved
        };
        let target = switch.target.as_ref()?;
        let summary = match target.cause() {
            WriteMoveCause::RoleCheck => format!("following the role check, {}", switch.outcome),
            WriteMoveCause::FleetFile => format!("following the fleet file, {}", switch.outcome),
            _ => format!("{} ({}: {})", switch.outcome, target.actor, target.reason),
        };
        tracing::warn!(
            service = record.service,
            kind = kind.as_str_name(),
            "{summary}"
        );
        let mut event = events::stamp(ctx, None, None).event(kind, summary);
        event.service.clone_from(&record.service);
        let callers = &mut ctx.write_regions.state.lock().callers;
        if let Some(caller) = callers.remove(&(record.service.clone(), switch.term())) {
            caller.sign(&mut event);
        }
        Some((ServiceName::new(&record.service).ok()?, event))
    });
    ended.collect()
}
