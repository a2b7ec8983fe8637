//! The journal: records that replicas share through the store and merge. It holds endpoint drains,
//! splits, write regions, rollouts, overrides and region drains, lost decisions, outages, demand peaks, SHADOW
//! mode estimates, hosts, tokens, known replicas, what the fleet has learned, and the commands that were given without the store.
//!
//! Every replica keeps all records in memory. Once per second it appends the records that it
//! changed to the store's journal, removes their older entries, and merges what other replicas
//! appended. No compare-and-set is needed, because two copies of a record merge to the same result
//! in any order. If the store loses writes, all records are written again. Agents also keep a
//! backup of the records that are decisions.

pub(crate) mod records;
pub(crate) mod shadow_records;
mod table;

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rampmeter_api::{
    store::{
        Approval, ChangedStatuses, Command, KnownReplica, LastServed, Learned, Loss, MovePeriod,
        Order, OtherStore, OutageRecord, Peak, RosterEntry, ShadowHour, ShadowIncident,
        ShadowTraffic,
    },
    v1,
};
use tokio::sync::watch;

use super::isolation;
use super::{StateContext, commands, config, store_calls};
use crate::store::{JournalId, JournalReply, JournalRequest, StoreError};

pub(crate) use self::table::{AnyTable, Record, Table, time};

/// The interval at which a replica writes its changed journal records to the store and reads the
/// changes of other replicas.
pub(crate) const EVERY: Duration = Duration::from_secs(1);

/// The maximum number of times in a row that `catch_up` syncs the journal with the store. This
/// bounds how long its caller has to wait.
const CATCH_UP: usize = 8;

/// One replica's in-memory copy of the journal: the records, such as drains, rollouts and tokens,
/// that replicas share through the store.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    tables: Mutex<Tables>,
    /// How far this replica has read the store's journal: the journal's name, and the ID of the
    /// last entry read. The lock is held for the whole of each sync with the store.
    position: tokio::sync::Mutex<(String, JournalId)>,
    /// A counter that increases when the endpoint drains change, which wakes the tasks that send
    /// them to agents. It is 0 until the journal has been read from the store.
    pub(crate) drains_changed: watch::Sender<u64>,
    /// A counter that increases when a traffic split's record changes, which wakes the tasks that
    /// send splits to agents. It is 0 until the journal has been read from the store.
    pub(crate) splits_changed: watch::Sender<u64>,
    /// A counter that increases whenever a journal record changes that is part of the backup kept
    /// by agents. It is 0 until the journal has been read from the store.
    pub(crate) decisions_changed: watch::Sender<u64>,
}

/// All journal records, with one table for each kind.
#[derive(Debug, Default)]
pub(crate) struct Tables {
    pub(crate) endpoint_drains: Table<v1::EndpointDrain>,
    pub(crate) splits: Table<v1::Split>,
    pub(crate) write_regions: Table<v1::WriteRegion>,
    pub(crate) staged_files: Table<v1::StagedFile>,
    pub(crate) rollouts: Table<v1::Rollout>,
    pub(crate) traffic: Table<v1::ReplicaTraffic>,
    pub(crate) orders: Table<Order>,
    pub(crate) approvals: Table<Approval>,
    pub(crate) commands: Table<Command>,
    pub(crate) known_replicas: Table<KnownReplica>,
    pub(crate) store_identities: Table<v1::StoreIdentity>,
    pub(crate) other_stores: Table<OtherStore>,
    pub(crate) losses: Table<Loss>,
    pub(crate) tokens: Table<v1::Token>,
    pub(crate) outages: Table<OutageRecord>,
    pub(crate) move_periods: Table<MovePeriod>,
    pub(crate) region_outages: Table<v1::RegionOutage>,
    pub(crate) changed_statuses: Table<ChangedStatuses>,
    pub(crate) peaks: Table<Peak>,
    pub(crate) shadow_hours: Table<ShadowHour>,
    pub(crate) shadow_traffic: Table<ShadowTraffic>,
    pub(crate) shadow_incidents: Table<ShadowIncident>,
    pub(crate) hosts: Table<v1::Host>,
    pub(crate) roster: Table<RosterEntry>,
    pub(crate) last_served: Table<LastServed>,
    pub(crate) learned: Table<Learned>,
    /// Whether this replica has read the store's journal to its end at least once.
    pub(crate) is_read: bool,
}

impl Journal {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Tables> {
        self.tables.lock()
    }
}

impl Tables {
    /// Returns the journal tables that hold decisions. Agents keep a backup of these tables in case
    /// the store loses its data.
    pub(crate) fn decisions(&mut self) -> impl Iterator<Item = &mut dyn AnyTable> {
        self.all().into_iter().filter(|table| table.has_decisions())
    }

    pub(crate) fn all(&mut self) -> [&mut dyn AnyTable; 26] {
        [
            &mut self.endpoint_drains,
            &mut self.splits,
            &mut self.write_regions,
            &mut self.staged_files,
            &mut self.rollouts,
            &mut self.traffic,
            &mut self.orders,
            &mut self.approvals,
            &mut self.commands,
            &mut self.known_replicas,
            &mut self.store_identities,
            &mut self.other_stores,
            &mut self.losses,
            &mut self.tokens,
            &mut self.outages,
            &mut self.move_periods,
            &mut self.region_outages,
            &mut self.changed_statuses,
            &mut self.peaks,
            &mut self.shadow_hours,
            &mut self.shadow_traffic,
            &mut self.shadow_incidents,
            &mut self.hosts,
            &mut self.roster,
            &mut self.last_served,
            &mut self.learned,
        ]
    }

    /// Merges the journal entries in the store's reply into this replica's tables, and advances
    /// `position` to the last entry read. Returns whether more entries are waiting to be read or
    /// written.
    fn merge(&mut self, reply: &JournalReply, position: &mut (String, JournalId)) -> bool {
        let is_same = position.0 == reply.journal;
        if !is_same {
            *position = (reply.journal.clone(), JournalId::default());
        }
        let mut has_backlog = reply.is_full();
        self.is_read |= !has_backlog;
        for table in self.all() {
            if is_same {
                table.confirm();
            } else {
                table.write_all_again();
            }
        }
        // Read the commands first, while the tables still hold the records that they will replace.
        let (new_commands, others): (Vec<_>, Vec<_>) = reply
            .entries
            .iter()
            .partition(|(_, entry)| entry.kind == Command::KIND);
        for (id, entry) in &new_commands {
            self.commands.read(*id, entry);
        }
        if !new_commands.is_empty() {
            commands::note_replaced(self);
        }
        for table in self.all() {
            for (id, entry) in &others {
                table.read(*id, entry);
            }
            has_backlog |= table.has_changes();
        }
        position.1 = reply.entries.last().map_or(position.1, |(id, _)| *id);
        has_backlog
    }
}

/// Writes this replica's journal changes to the store and reads those of other replicas. Returns
/// whether more entries are waiting. Fails at an isolated replica, whose commands must not reach
/// the store before they have been checked against the stored revocations.
pub(crate) async fn exchange(ctx: &StateContext) -> Result<bool, StoreError> {
    if isolation::is_isolated(ctx) {
        let why = "this replica is isolated".to_owned();
        return Err(StoreError::Unavailable(why));
    }
    exchange_unchecked(ctx).await
}

async fn exchange_unchecked(ctx: &StateContext) -> Result<bool, StoreError> {
    let journal = &ctx.journal;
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
    let reply = store_calls::measure(&ctx.metrics, "journal", ctx.store.journal(request));
    let reply = reply.await?;
    if reply.journal != position.0 && !position.0.is_empty() {
        // The store has lost data. Restore the configuration first, because journal records refer
        // to it.
        let _ = config::refresh(ctx).await;
    }
    let has_backlog = journal.lock().merge(&reply, &mut position);
    announce(ctx);
    Ok(has_backlog)
}

/// Passes the journal's changes on like [`exchange`]. An isolated replica passes them only to its
/// agents, and writes them to the store when the isolation ends.
pub(crate) async fn share(ctx: &StateContext) -> Result<bool, StoreError> {
    if isolation::is_isolated(ctx) {
        announce(ctx);
        return Ok(false);
    }
    exchange(ctx).await
}

/// Syncs the journal with the store repeatedly, up to a fixed number of times, until no entries are
/// left to write or read. Returns whether that point was reached.
pub(crate) async fn catch_up(ctx: &StateContext) -> bool {
    !isolation::is_isolated(ctx) && catch_up_unchecked(ctx).await
}

/// Syncs like [`catch_up`], even at an isolated replica. The calling code must first drop the
/// commands of revoked credentials.
pub(crate) async fn catch_up_unchecked(ctx: &StateContext) -> bool {
    for _ in 0..CATCH_UP {
        match exchange_unchecked(ctx).await {
            Ok(true) => {}
            done => return done.is_ok(),
        }
    }
    false
}

/// Notifies the agents' streams of any change to endpoint drains, splits or backed-up decisions, so
/// that they send the new lists.
pub(crate) fn announce(ctx: &StateContext) {
    let journal = &ctx.journal;
    let mut tables = ctx.journal.lock();
    // Notify no agent until the whole journal has been read from the store. Agents treat each list
    // of endpoint drains or split rollbacks as complete, so a partial list would cancel those that
    // it omits.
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

#[cfg(test)]
mod tests;
