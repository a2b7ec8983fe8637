//! Determines when a starting replica may begin to send decisions to agents.
//!
//! An empty store may be new, or it may have lost its data while agents still hold decisions. The
//! replica therefore waits for agents to reconnect before it announces that every breaker is
//! CLOSED. If the store has no fleet identity, the identity reported by the majority of agents is
//! used.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::adoption;
use crate::{
    decisions::{
        DecisionContext,
        commit::{BackendRecord, ServiceRecord},
    },
    state::{StateContext, config::ActiveConfig, shutdown::pause, store_calls},
    store::{SyncReply, SyncRequest},
};

/// How long a starting replica waits for agents to connect before it treats an empty store as new.
/// If the store has lost its data instead, the agents have copies of earlier decisions that can be
/// restored.
const WAIT_FOR_FIRST: Duration = Duration::from_secs(1);

/// How long a starting replica waits for more agents after the first has connected, before it
/// decides which fleet it belongs to. The first agent alone is not trusted, because it may belong
/// to another fleet.
const WAIT_FOR_OTHERS: Duration = Duration::from_millis(500);

/// The interval between attempts to read the store.
const RETRY: Duration = Duration::from_millis(250);

/// Runs at startup, and lets the replica send decisions to agents as soon as the store's contents
/// can be trusted.
pub(crate) async fn run(ctx: &DecisionContext) {
    let start = Instant::now();
    until_configured(ctx).await;
    loop {
        let waited = start.elapsed() >= WAIT_FOR_FIRST;
        let first = ctx.agent_copies.gathering.first();
        let waited_for_others = first.is_some_and(|first| first.elapsed() >= WAIT_FOR_OTHERS);
        let known = ctx.fleet_identity.borrow().clone();
        let identity = match known {
            None => adoption::identify(ctx, waited && waited_for_others).await,
            known => known,
        };
        if let Some(identity) = &identity {
            adoption::adopt(ctx, identity).await;
        }
        // Publish nothing yet if agents have sent their copies of earlier decisions, but this
        // replica does not yet know which fleet it belongs to. Wait for more agents to connect
        // instead.
        let waiting = identity.is_none() && !ctx.agent_copies.gathering.votes().is_empty();
        let settled = *ctx.settled.borrow();
        if (!settled || identity.is_some()) && !waiting && publish(ctx, waited).await {
            ctx.settled.send_replace(true);
            if let Some(identity) = identity {
                ctx.fleet_identity.send_replace(Some(identity.clone()));
                // Restore earlier decisions from the agents' copies a second time, because more
                // agents may have connected after the first call to `adopt`.
                adoption::adopt(ctx, &identity).await;
                return;
            }
        }
        let rest = WAIT_FOR_FIRST.saturating_sub(start.elapsed());
        let wait = if rest.is_zero() { RETRY } else { rest };
        if !pause(ctx, wait.min(RETRY)).await {
            return;
        }
    }
}

/// Waits until this replica has a configuration. The configuration may have to come from an agent's
/// backup, which is accepted only once the fleet identity is known, so this function also
/// determines the identity.
async fn until_configured(ctx: &StateContext) {
    let mut fleet = ctx.active_config.subscribe();
    let gathering = &ctx.agent_copies.gathering;
    while timeout(RETRY, fleet.wait_for(Option::is_some))
        .await
        .is_err()
    {
        let waited = gathering
            .first()
            .is_some_and(|first| first.elapsed() >= WAIT_FOR_FIRST);
        let is_named = gathering.votes().keys().any(|fleet| !fleet.is_empty());
        let is_known = ctx.fleet_identity.borrow().is_some();
        if is_named
            && !is_known
            && let Some(identity) = adoption::identify(ctx, waited).await
        {
            ctx.fleet_identity.send_replace(Some(identity));
        }
    }
}

/// Reads all records from the store and publishes them to agents. Returns `false` if the store is
/// unreachable, or if it is empty and `believe_empty` is not set.
async fn publish(ctx: &DecisionContext, believe_empty: bool) -> bool {
    let Some(configured) = ctx.config() else {
        return false;
    };
    let backends = configured.backends();
    let services = configured.file.services.keys();
    let request = SyncRequest {
        read: backends.map(|(name, ..)| name.clone()).collect(),
        services: services.cloned().collect(),
        ..SyncRequest::default()
    };
    let Ok(reply) = store_calls::sync(ctx, request).await else {
        return false;
    };
    let empty = reply.backends.iter().all(|b| b.record.is_none())
        && reply.services.iter().all(|s| s.record.is_none());
    if empty && !believe_empty {
        return false;
    }
    announce(ctx, &configured, reply);
    true
}

/// Publishes the records in a reply of the store to agents and to the API.
pub(super) fn announce(ctx: &DecisionContext, configured: &ActiveConfig, reply: SyncReply) {
    for state in reply.backends {
        if let Some(policy) = configured.policy(&state.name) {
            BackendRecord::of(state).announce(ctx, policy);
        }
    }
    for state in reply.services {
        ServiceRecord::of(state).announce(ctx);
    }
}

/// Writes the fleet identity back to a store that has lost it. If the store already holds a
/// different identity, this replica adopts the store's identity, because the other replicas agreed
/// on it while this replica was cut off from the store.
pub(crate) async fn remember_identity(ctx: &StateContext) {
    let known = ctx.fleet_identity.borrow().clone();
    let Some(known) = known else { return };
    if let Some(stored) = adoption::identify(ctx, false).await
        && stored.fleet != known.fleet
    {
        let [was, now] = [&known, &stored].map(|identity| adoption::shown(&identity.fleet));
        tracing::warn!(
            was,
            now,
            "the store has a different fleet identity; adopting it"
        );
        ctx.fleet_identity.send_replace(Some(stored));
    }
}
