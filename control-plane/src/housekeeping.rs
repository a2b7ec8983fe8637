//! The two periodic tasks that keep a replica in step with the others: its heartbeat and its
//! journal exchange. Each calls into several parts, so neither belongs to one of them.

use std::{sync::Arc, time::Duration};

use breaker_core::Timestamp;
use tokio::time::Instant;

use crate::{
    decisions::splits,
    plane::Plane,
    recovery::startup,
    state::{
        endpoint_drains, hosts,
        journal::{EVERY, exchange},
        peers::{PRESENCE, forget_moved, report_lost, settle_moved},
        shutdown::pause,
    },
    store::Presence,
};

/// Regularly writes this replica's presence record (its list of agents) to the store and reads
/// those of the other replicas, until the process exits.
pub async fn run_heartbeats(plane: &Plane) {
    loop {
        heartbeat(plane).await;
        if !pause(plane, PRESENCE).await {
            return;
        }
    }
}

/// Writes this replica's presence record, which shows that it is alive and lists its agents, to the
/// store and reads the records of the other replicas.
pub async fn heartbeat(plane: &Plane) {
    let now = plane.clock.now();
    let presence = Presence {
        version: fleet_config::features::version_with_level(env!("CARGO_PKG_VERSION")),
        agents: plane.agents.presence(now),
        file: plane.config_file.borrow().clone(),
        authority: match &plane.access.pki {
            Some(pki) => pki.current().authority(),
            None => String::new(),
        },
    };
    startup::remember_identity(plane).await;
    // If the store is unreachable, keep the last known list of replicas and their agents. The error
    // can be ignored here because `ask` logs it.
    if let Ok(replicas) = plane
        .ask("heartbeat", plane.store.heartbeat(presence))
        .await
    {
        let has_others = replicas.iter().any(|(name, _)| *name != plane.name);
        plane.peers.learn(replicas, now);
        if has_others {
            settle_moved(plane);
            forget_moved(plane);
        }
        share_diversions(plane, has_others, now).await;
        report_lost(plane, now).await;
    }
}

/// Exchanges with other replicas the counts of requests that agents reroute or reject on their own.
async fn share_diversions(plane: &Plane, has_others: bool, now: Timestamp) {
    let diversions = &plane.figures.diversions;
    let own = diversions.own(now);
    if has_others
        && let Ok(others) = plane
            .look("diversions", plane.store.share_diversions(own))
            .await
    {
        diversions.set_others(others, now);
    }
}

/// The shorter interval at which a replica syncs its journal records with the store while more
/// entries are waiting to be written or read.
const WITH_BACKLOG: Duration = Duration::from_millis(20);

/// How often expired records are removed from the journal.
const SWEEP_EVERY: Duration = Duration::from_mins(1);

/// Exchanges journal entries with the store and removes old records, until the process exits.
pub(crate) async fn run_journal(plane: Arc<Plane>) {
    let mut swept = Instant::now();
    loop {
        // A failed sync of the journal needs no handling, because the changes stay in memory until
        // the store is reachable again.
        let exchanged = exchange(&plane).await;
        if exchanged.is_ok() {
            endpoint_drains::report_expired(&plane).await;
            splits::forget_removed(&plane).await;
        }
        if swept.elapsed() >= SWEEP_EVERY {
            swept = Instant::now();
            hosts::refresh(&plane);
            for table in plane.journal.lock().all() {
                table.sweep(plane.clock.now());
            }
        }
        let wait = match exchanged {
            Ok(true) => WITH_BACKLOG,
            Ok(false) | Err(_) => EVERY,
        };
        if !pause(&plane, wait).await {
            return;
        }
    }
}
