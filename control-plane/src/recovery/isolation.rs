//! Keeps a replica deciding while the shared store is unreachable.
//!
//! The replica copies its last decisions into a store in this process, in a new epoch, and decides
//! for its own agents from there. Nothing is elected, so any number of replicas may be isolated at
//! once. [`rejoin`] merges the decisions when the shared store returns.

pub(super) mod rejoin;

use std::{sync::Arc, time::Duration};

use super::{RecoveryContext, presence};
use crate::{
    decisions::records,
    state::{events, isolation::Isolation, shutdown::pause, store_calls},
    store::{EventsKept, Hint, Hints, Record, Store, SyncRequest, memory::MemoryStore},
};

/// The interval at which a replica checks whether its isolation should begin or end.
const CHECK_EVERY: Duration = Duration::from_millis(200);

/// Begins and ends isolations until the process shuts down.
pub(crate) async fn run(ctx: Arc<RecoveryContext>) {
    let ctx = ctx.as_ref();
    while pause(ctx, CHECK_EVERY).await {
        // A replica that has never read the store does not know the operators' drains and
        // overrides, and its decisions would cancel them.
        if store_calls::unavailable_for(ctx) < Some(store_calls::LOST_AFTER)
            || !ctx.journal.lock().is_read
            || !*ctx.settled.borrow()
        {
            continue;
        }
        let isolation = isolate(ctx).await;
        tokio::select! {
            biased;
            () = until_rejoined(ctx, &isolation) => {}
            () = forward_hints(ctx, isolation.store.hints()) => {}
        }
    }
}

pub(super) async fn isolate(ctx: &RecoveryContext) -> Arc<Isolation> {
    let now = ctx.clock.now();
    let unix = Duration::from_millis(now.as_millis());
    let store = MemoryStore::starting_at(unix, EventsKept::default(), ctx.name.clone());
    // A store in this process cannot fail.
    let _ = store.sync(last_decisions(ctx)).await;
    let services = ctx.snapshots.services.all().into_iter();
    let isolation = Arc::new(Isolation {
        store,
        merging: Default::default(),
        population: ctx.peers.population(),
        demand: services
            .map(|(name, seen)| (name, seen.figures.origins.clone()))
            .collect(),
    });
    ctx.isolation.send_replace(Some(isolation.clone()));
    ctx.peers
        .learn_alone(&ctx.name, presence::own(ctx, now), now);
    records::take_hint(ctx, Hint::Everything).await;
    let text = format!(
        "replica {} cannot reach the store, and now decides for its own agents",
        ctx.name
    );
    events::report_recovery(ctx, text).await;
    isolation
}

/// Builds the request that copies this replica's last decisions into an empty store. Decisions
/// that were never committed get revision 1, because stores ignore revision 0. Another replica would
/// otherwise not notice that an arriving agent holds a later epoch.
fn last_decisions(ctx: &RecoveryContext) -> SyncRequest {
    let mut request = SyncRequest::default();
    for (name, seen) in ctx.snapshots.all() {
        let mut breaker = seen.breaker.clone();
        breaker.version.revision = breaker.version.revision.max(1);
        request.held.push((
            name,
            Record {
                breaker,
                last_transition: seen.last_transition.clone(),
            },
        ));
    }
    for (name, seen) in ctx.snapshots.services.all() {
        let mut steering = seen.steering.clone();
        steering.version.revision = steering.version.revision.max(1);
        request.held_services.push((name, steering));
    }
    request
}

async fn until_rejoined(ctx: &RecoveryContext, isolation: &Isolation) {
    while pause(ctx, CHECK_EVERY).await {
        match rejoin::attempt(ctx, isolation).await {
            Ok(()) => {
                records::take_hint(ctx, Hint::Everything).await;
                return copy_events(ctx, isolation).await;
            }
            Err(error) => tracing::debug!(%error, "this replica stays isolated"),
        }
    }
}

async fn copy_events(ctx: &RecoveryContext, isolation: &Isolation) {
    for (about, news) in isolation.store.take_events() {
        events::append(ctx, about, news).await;
    }
    let text = format!(
        "replica {} has merged its decisions into the store",
        ctx.name
    );
    events::report_recovery(ctx, text).await;
}

/// Acts on the in-process store's change notifications, because [`records::run`] follows only those
/// of the shared store. Never returns.
async fn forward_hints(ctx: &RecoveryContext, mut hints: Hints) {
    loop {
        records::take_hint(ctx, hints.next().await).await;
    }
}
