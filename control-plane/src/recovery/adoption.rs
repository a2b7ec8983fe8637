//! Restores decisions from the agents' copies if the store has lost its data. Only decisions of the
//! store's own fleet are restored, so that an agent that connects to the wrong control plane cannot
//! bring in another fleet's state.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use fleet_rules::{AgentId, Version};

use crate::{
    aggregation::AggregationContext,
    decisions::DecisionContext,
    state::{StateContext, agent_copies::gathering::AgentDecisions, store_calls},
    store::{About, Current, Identify, Identity, SyncRequest},
};

/// How far in the future, by the store's clock, the epoch in an agent's decision may be. The epoch
/// is the part of a decision's version that gives the time at which the store's history began. The
/// limit is needed because agents of older releases may hold an epoch from a host with a wrong
/// clock.
const AHEAD: Duration = Duration::from_secs(24 * 3600);

/// How far two replicas' estimates of the store's clock may differ.
const CLOCK_ERROR: Duration = Duration::from_secs(1);

/// Returns the start of a fleet's ID, for logs. The rest must stay secret, because agents derive the key
/// of the hash in `baggage` from it.
pub(super) fn shown(fleet: &str) -> String {
    format!("{fleet:.8}")
}

/// Accepts the decisions that an agent sent when it connected, and writes them to the store if they
/// belong to this fleet. While the store is unreachable, the decisions are buffered until the next
/// successful sync.
pub(crate) async fn take(ctx: &DecisionContext, agent: &AgentId, brought: AgentDecisions) {
    let identity = ctx.fleet_identity.borrow().clone();
    let Some(identity) = identity else {
        ctx.agent_copies.gathering.add(agent, brought);
        // Read the fleet's ID again. If the ID was determined just before this agent's decisions
        // were buffered, they missed the restore that ran then, so restore them now.
        let decided = ctx.fleet_identity.borrow().clone();
        if let Some(identity) = decided {
            adopt(ctx, &identity).await;
        }
        return;
    };
    if brought.backends.is_empty() && brought.services.is_empty() {
        return;
    }
    if brought.fleet == identity.fleet && !is_from_isolation(ctx, &brought) {
        keep(ctx, brought).await;
    } else if brought.fleet.is_empty() || brought.fleet == identity.fleet {
        outdo(ctx, &brought).await;
    } else {
        tracing::warn!(
            %agent, fleet = shown(&brought.fleet), own = shown(&identity.fleet),
            "ignoring an agent's decisions, because they belong to another fleet"
        );
    }
}

/// Returns whether an agent's decisions belong to an epoch that began elsewhere while this replica
/// was using the store. An isolated replica made them from a partial view, so they must not replace
/// the store's. That holds even if an earlier agent has already made the store overtake that epoch.
/// Operators' commands arrive separately, in the agent's backup.
fn is_from_isolation(ctx: &DecisionContext, brought: &AgentDecisions) -> bool {
    let Some(used_for) = store_calls::used_for(ctx) else {
        return false;
    };
    let now = ctx.clock.now();
    let meanwhile = (now - used_for + CLOCK_ERROR).as_millis()..(now + CLOCK_ERROR).as_millis();
    brought.backends.iter().any(|held| {
        meanwhile.contains(&held.version.epoch)
            && ctx
                .published
                .version(&held.backend)
                .is_some_and(|own| own.epoch != held.version.epoch)
    })
}

/// Reads the fleet identity (the ID that distinguishes this fleet from others) from the store. If
/// `decide` is set and the store has no identity, one may be assigned. Set `decide` only after
/// agents have had time to connect and report the identity that they know.
pub(crate) async fn identify(ctx: &StateContext, decide: bool) -> Option<Arc<Identity>> {
    let known = ctx.fleet_identity.borrow().clone();
    let ask = Identify {
        known: known.as_ref().map(|known| known.fleet.clone()),
        votes: ctx.agent_copies.gathering.votes(),
        fresh: decide.then(|| uuid::Uuid::new_v4().simple().to_string()),
    };
    // Return `None` if the store is unreachable. The caller then keeps using the fleet identity
    // that it already has.
    let answer = store_calls::read(ctx, "identify", ctx.store.identify(ask)).await;
    answer.ok().flatten().map(Arc::new)
}

/// Restores the decisions that were gathered from agents before the fleet's identity was known.
pub(crate) async fn adopt(ctx: &AggregationContext, identity: &Identity) {
    // Choose which agents' decisions to restore. If the fleet's ID was newly generated, most agents
    // reported no ID, so restore the decisions that came without one. If the ID already existed,
    // restore only the decisions that came with that ID.
    let fleet = if identity.made { "" } else { &identity.fleet };
    let (brought, others) = ctx.agent_copies.gathering.take(fleet);
    if others > 0 {
        tracing::warn!(
            agents = others,
            own = shown(&identity.fleet),
            "some reconnected agents do not identify themselves as part of this fleet: their \
             decisions are not restored"
        );
    }
    if !(brought.backends.is_empty() && brought.services.is_empty()) {
        keep(ctx, brought).await;
    }
}

pub(crate) async fn keep(ctx: &AggregationContext, brought: AgentDecisions) {
    let backends: Vec<_> = brought.backends.iter().map(|d| d.backend.clone()).collect();
    let services: Vec<_> = brought.services.iter().map(|(n, _)| n.clone()).collect();
    for decision in brought.backends {
        ctx.agent_copies.keep(decision);
    }
    for (name, steering) in brought.services {
        ctx.agent_copies.keep_service(name, steering);
    }
    if ctx.config().is_some() && store_calls::sync(ctx, SyncRequest::default()).await.is_ok() {
        ctx.evaluation_queue.urge(backends);
        ctx.evaluation_queue.urge_services(services);
    }
}

/// Makes an agent accept the store's decisions in place of its own, which must not be restored.
/// This is needed if the agent's decisions come from an isolated replica, or if the agent is too old
/// to name its fleet.
///
/// The agent would ignore decisions with lower versions than its own. The store's versions are
/// therefore raised above the agent's.
async fn outdo(ctx: &DecisionContext, brought: &AgentDecisions) {
    let latest = (ctx.clock.now() + AHEAD).as_millis();
    let is_ahead = |ours: Option<Version>, held: Version| {
        ours.is_some_and(|ours| ours < held) && held.epoch <= latest
    };
    let backends = brought.backends.iter();
    let backends = backends.map(|decision| (decision.backend.clone(), decision.version));
    let backends: BTreeMap<_, _> = backends
        .filter(|(name, held)| is_ahead(ctx.published.version(name), *held))
        .collect();
    let services = brought.services.iter();
    let services = services.map(|(name, steering)| (name.clone(), steering.version));
    let services: BTreeMap<_, _> = services
        .filter(|(name, held)| is_ahead(ctx.published.service_version(name), *held))
        .collect();
    if backends.is_empty() && services.is_empty() {
        return;
    }
    // Read the current decision versions from the store before raising them. The agent's versions
    // may be legitimate ones that another replica has committed and this replica has not seen yet.
    let request = SyncRequest {
        read: backends.keys().cloned().collect(),
        services: services.keys().cloned().collect(),
        ..SyncRequest::default()
    };
    let Ok(stored) = store_calls::sync(ctx, request).await else {
        // The agent would otherwise ignore all decisions for good, so the next sync raises the versions.
        let backends = backends.into_iter().map(|(name, held)| (name.into(), held));
        let services = services.into_iter().map(|(name, held)| (name.into(), held));
        return ctx.agent_copies.keep_ahead(backends.chain(services));
    };
    let outdo = ahead(&stored.backends, &backends).chain(ahead(&stored.services, &services));
    ctx.agent_copies.keep_ahead(outdo);
    if !ctx.agent_copies.ahead().is_empty() {
        // The store's change notification causes every backend to be evaluated again.
        let _ = store_calls::sync(ctx, SyncRequest::default()).await;
    }
}

/// Returns each backend or service for which an agent holds a newer decision version (`held`) than
/// the store does (`stored`), together with the agent's version.
fn ahead<'a, N: Ord + Clone + Into<About>, R>(
    stored: &'a [Current<N, R>],
    held: &'a BTreeMap<N, Version>,
) -> impl Iterator<Item = (About, Version)> + 'a {
    stored.iter().filter_map(|ours| {
        let held = held.get(&ours.name).copied()?;
        let unwritten = Version {
            epoch: ours.epoch,
            revision: 0,
        };
        (ours.version.unwrap_or(unwritten) < held).then(|| (ours.name.clone().into(), held))
    })
}
