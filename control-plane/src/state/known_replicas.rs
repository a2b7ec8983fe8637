//! Remembers the replicas that have used the store, so that the others can tell which are missing.
//! A missing replica has crashed or is isolated, and nobody else can tell which.

use std::time::Duration;

use rampmeter_api::store::KnownReplica;

use super::{
    StateContext,
    journal::{self, Record},
};

/// The age at which a live replica's record is written again, long before it would expire.
const REFRESH_AFTER: Duration = Duration::from_mins(30);

fn put(ctx: &StateContext, name: &str, has_stopped: bool) {
    let all = &mut ctx.journal.lock().known_replicas;
    let mut known = all.get(name).cloned().unwrap_or_default();
    name.clone_into(&mut known.name);
    known.time_ms = ctx.clock.now().as_millis().max(known.time_ms + 1);
    known.has_stopped = has_stopped;
    all.put(known);
}

/// Records all live replicas, because those of earlier releases do not record themselves.
pub(crate) fn note_live(ctx: &StateContext) {
    let now = ctx.clock.now();
    for name in ctx.peers.names() {
        let known = ctx
            .journal
            .lock()
            .known_replicas
            .get(name.as_str())
            .cloned();
        let is_outdated = |known: KnownReplica| {
            let has_restarted = known.has_stopped && name == ctx.name;
            has_restarted || now.since(known.time()) > REFRESH_AFTER
        };
        if known.is_none_or(is_outdated) {
            put(ctx, name.as_str(), false);
        }
    }
}

/// Records that this replica is shutting down, so that it does not count as missing.
pub(crate) async fn leave(ctx: &StateContext) {
    // Without the store, this replica counts as crashed.
    if *ctx.store_up.borrow() {
        put(ctx, ctx.name.as_str(), true);
        let _ = journal::exchange(ctx).await;
    }
}

/// Returns the names of the other replicas that may be running.
pub(crate) fn others(ctx: &StateContext) -> Vec<String> {
    let all = &ctx.journal.lock().known_replicas;
    all.all()
        .filter(|known| !known.has_stopped && known.name != ctx.name.as_str())
        .map(|known| known.name.clone())
        .collect()
}

/// Returns the names of the other replicas that may be running without the store.
pub(crate) fn missing(ctx: &StateContext) -> Vec<String> {
    let live = ctx.peers.names();
    let mut names = others(ctx);
    names.retain(|name| live.iter().all(|one| one.as_str() != name));
    names
}
