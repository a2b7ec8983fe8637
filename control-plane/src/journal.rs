//! Records that replicas share and merge: drained endpoints, splits, rollouts, orders, losses, outages, peaks, SHADOW's estimates, hosts and tokens.
//!
//! Every replica has all of them in memory. Once a second it appends those that it changed to the store's journal,
//! removes their older entries, and merges what others appended. There is no compare-and-set: two copies of a
//! record merge to the same result in any order. A store that lost any writes gets all records again, and agents
//! keep a backup of those that are decisions.

mod table;

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use rampmeter_api::{
    store::{Loss, Order, OutageRecord, Peak, ShadowHour},
    v1,
};
use tokio::{sync::watch, time::Instant};

pub(crate) use self::table::{AnyTable, Record, Table, time};
use crate::{
    agents::hosts,
    config, endpoint_drains,
    plane::{Plane, pause},
    splits,
    store::{JournalId, JournalReply, JournalRequest, StoreError},
};

/// Time between two exchanges.
pub(crate) const EVERY: Duration = Duration::from_secs(1);

/// The same while entries wait to be written or read.
const WITH_BACKLOG: Duration = Duration::from_millis(20);

/// Most exchanges in a row for a caller that waits.
const CATCH_UP: usize = 8;

/// How often old records are removed.
const SWEEP_EVERY: Duration = Duration::from_mins(1);

/// One replica's copy of the journal.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    tables: Mutex<Tables>,
    /// The journal's name and the last entry read. Locked for a whole exchange.
    position: tokio::sync::Mutex<(String, JournalId)>,
    /// Counts changes of the drained endpoints; 0 until they are known.
    pub(crate) drains_changed: watch::Sender<u64>,
    /// The same of splits.
    pub(crate) splits_changed: watch::Sender<u64>,
    /// The same of all decisions.
    pub(crate) decisions_changed: watch::Sender<u64>,
}

/// All records.
#[derive(Debug, Default)]
pub(crate) struct Tables {
    pub(crate) endpoint_drains: Table<v1::EndpointDrain>,
    pub(crate) splits: Table<v1::Split>,
    pub(crate) staged_files: Table<v1::StagedFile>,
    pub(crate) rollouts: Table<v1::Rollout>,
    pub(crate) traffic: Table<v1::ReplicaTraffic>,
    pub(crate) orders: Table<Order>,
    pub(crate) losses: Table<Loss>,
    pub(crate) tokens: Table<v1::Token>,
    pub(crate) outages: Table<OutageRecord>,
    pub(crate) region_outages: Table<v1::RegionOutage>,
    pub(crate) peaks: Table<Peak>,
    pub(crate) shadow_hours: Table<ShadowHour>,
    pub(crate) hosts: Table<v1::Host>,
    /// The store's journal was read to its end once.
    pub(crate) is_read: bool,
}

impl Journal {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Tables> {
        self.tables.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Tables {
    /// The tables that agents keep a backup of.
    pub(crate) fn decisions(&mut self) -> impl Iterator<Item = &mut dyn AnyTable> {
        self.all().into_iter().filter(|table| table.has_decisions())
    }

    fn all(&mut self) -> [&mut dyn AnyTable; 13] {
        [
            &mut self.endpoint_drains,
            &mut self.splits,
            &mut self.staged_files,
            &mut self.rollouts,
            &mut self.traffic,
            &mut self.orders,
            &mut self.losses,
            &mut self.tokens,
            &mut self.outages,
            &mut self.region_outages,
            &mut self.peaks,
            &mut self.shadow_hours,
            &mut self.hosts,
        ]
    }

    /// Merges a reply to a request that was about the journal at `position`. Returns whether entries wait.
    fn merge(&mut self, reply: &JournalReply, position: &mut (String, JournalId)) -> bool {
        let is_same = position.0 == reply.journal;
        if !is_same {
            *position = (reply.journal.clone(), JournalId::default());
        }
        let mut has_backlog = reply.is_full();
        self.is_read |= !has_backlog;
        for table in self.all() {
            match is_same {
                true => table.confirm(),
                false => table.write_all_again(),
            }
            for (id, entry) in &reply.entries {
                table.read(*id, entry);
            }
            has_backlog |= table.has_changes();
        }
        position.1 = reply.entries.last().map_or(position.1, |(id, _)| *id);
        has_backlog
    }
}

/// Writes this replica's changes, and reads those of others. Returns whether more entries wait.
pub(crate) async fn exchange(plane: &Plane) -> Result<bool, StoreError> {
    let journal = &plane.journal;
    let mut position = journal.position.lock().await;
    let mut request = JournalRequest {
        journal: position.0.clone(),
        fresh: uuid::Uuid::now_v7().to_string(),
        after: position.1,
        ..JournalRequest::default()
    };
    for table in journal.lock().all() {
        table.write(&mut request);
    }
    let reply = plane.measure("journal", plane.store.journal(request));
    let reply = reply.await?;
    if reply.journal != position.0 && !position.0.is_empty() {
        // The store gets the configuration back before the records that are about it.
        let _ = config::refresh(plane).await;
    }
    let has_backlog = journal.lock().merge(&reply, &mut position);
    announce(plane);
    Ok(has_backlog)
}

/// Exchanges until nothing waits. Returns whether that was reached.
pub(crate) async fn catch_up(plane: &Plane) -> bool {
    for _ in 0..CATCH_UP {
        match exchange(plane).await {
            Ok(true) => {}
            done => return done.is_ok(),
        }
    }
    false
}

/// Has the lists that have changed sent to agents.
pub(crate) fn announce(plane: &Plane) {
    let (journal, mut tables) = (&plane.journal, plane.journal.lock());
    // An incomplete list would end drains and rollbacks at agents.
    if !tables.is_read {
        return;
    }
    let decisions: u64 = tables.decisions().map(|table| table.changes()).sum();
    for (sender, changes) in [
        (&journal.decisions_changed, decisions + 1),
        (
            &journal.drains_changed,
            tables.endpoint_drains.changes() + 1,
        ),
        (&journal.splits_changed, tables.splits.changes() + 1),
    ] {
        sender.send_if_modified(|sent| std::mem::replace(sent, changes) != changes);
    }
}

/// Exchanges until the process ends.
pub(crate) async fn run(plane: Arc<Plane>) {
    let mut swept = Instant::now();
    loop {
        // Changes wait in memory while the store is away.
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

#[cfg(test)]
mod tests;
