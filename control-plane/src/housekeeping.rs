//! The two periodic tasks that keep a replica in step with the others: its heartbeat and its
//! journal exchange. Each calls into several parts, so neither belongs to one of them.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use crate::{
    decisions::splits,
    recovery::{RecoveryContext, presence, startup},
    state::{
        endpoint_drains, hosts, isolation,
        journal::{self, EVERY},
        peers::{PRESENCE, forget_moved, report_lost, settle_moved},
        shutdown::pause,
        store_calls,
    },
};

/// Regularly writes this replica's presence record (its list of agents) to the store and reads
/// those of the other replicas, until the process exits.
pub(crate) async fn run_heartbeats(ctx: &RecoveryContext) {
    loop {
        heartbeat(ctx).await;
        if !pause(ctx, PRESENCE).await {
            return;
        }
    }
}

/// Writes this replica's presence record, which shows that it is alive and lists its agents, to the
/// store and reads the records of the other replicas.
pub(crate) async fn heartbeat(ctx: &RecoveryContext) {
    let now = ctx.clock.now();
    let presence = presence::own(ctx, now);
    if isolation::is_isolated(ctx) {
        ctx.peers.learn_alone(&ctx.name, presence, now);
        return;
    }
    startup::remember_identity(ctx).await;
    // If the store is unreachable, keep the last known list of replicas and their agents. The error
    // can be ignored here because `write` logs it.
    if let Ok(replicas) = store_calls::write(ctx, "heartbeat", ctx.store.heartbeat(presence)).await
    {
        let has_others = replicas.iter().any(|(name, _)| *name != ctx.name);
        ctx.peers.learn(replicas, now);
        if has_others {
            settle_moved(ctx);
            forget_moved(ctx);
        }
        report_lost(ctx, now).await;
    }
}

/// The shorter interval at which a replica syncs its journal records with the store while more
/// entries are waiting to be written or read.
const WITH_BACKLOG: Duration = Duration::from_millis(20);

/// How often expired records are removed from the journal.
const SWEEP_EVERY: Duration = Duration::from_mins(1);

/// Exchanges journal entries with the store and removes old records, until the process exits.
pub(crate) async fn run_journal(ctx: Arc<RecoveryContext>) {
    let mut swept = Instant::now();
    loop {
        // A failed sync of the journal needs no handling, because the changes stay in memory until
        // the store is reachable again.
        let exchanged = journal::share(ctx.as_ref()).await;
        if exchanged.is_ok() {
            endpoint_drains::report_expired(ctx.as_ref()).await;
            splits::forget_removed(ctx.as_ref()).await;
        }
        if swept.elapsed() >= SWEEP_EVERY {
            swept = Instant::now();
            hosts::refresh(ctx.as_ref());
            for table in ctx.journal.lock().all() {
                table.sweep(ctx.clock.now());
            }
        }
        let wait = match exchanged {
            Ok(true) => WITH_BACKLOG,
            Ok(false) | Err(_) => EVERY,
        };
        if !pause(ctx.as_ref(), wait).await {
            return;
        }
    }
}
