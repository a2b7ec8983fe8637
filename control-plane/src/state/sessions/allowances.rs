//! Buffers the allowances that are waiting to be sent to one agent. An allowance is either the
//! agent's share of a concurrency limit, or a list of the busiest clients, whose requests the agent
//! should shed first. Only the newest allowance for each backend and service is kept, so that a
//! slow agent cannot make the buffer grow.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use parking_lot::Mutex;
use rampmeter_api::v1;
use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(crate) struct AllowanceOutbox {
    waiting: Mutex<v1::Allowances>,
    filled: Notify,
    grants_limits: AtomicBool,
}

impl AllowanceOutbox {
    pub(crate) fn put_slots(&self, grant: v1::SlotGrant) {
        let slots = &mut self.waiting.lock().slots;
        slots.retain(|older| older.backend != grant.backend);
        slots.push(grant);
        self.filled.notify_one();
    }

    /// Returns whether the agent has been told that this replica manages concurrency limits and
    /// sends each agent its share.
    pub(crate) fn grants_limits(&self) -> bool {
        self.grants_limits.load(Relaxed)
    }

    /// Queues a message telling the agent that this replica manages concurrency limits. If `grant`
    /// is given, the message also carries the agent's share of one backend's limit.
    pub(crate) fn put_limit(&self, grant: Option<v1::LimitGrant>) {
        let mut waiting = self.waiting.lock();
        self.grants_limits.store(true, Relaxed);
        waiting.grants_limits = true;
        if let Some(grant) = grant {
            waiting
                .limits
                .retain(|older| older.backend != grant.backend);
            waiting.limits.push(grant);
        }
        self.filled.notify_one();
    }

    pub(crate) fn put_moved_kinds(&self, kinds: v1::MovedKinds) {
        let moved = &mut self.waiting.lock().moved_kinds;
        moved.retain(|older| older.backend != kinds.backend);
        moved.push(kinds);
        self.filled.notify_one();
    }

    pub(crate) fn put_moved_reads(&self, reads: v1::MovedReads) {
        let moved = &mut self.waiting.lock().moved_reads;
        moved.retain(|older| older.backend != reads.backend);
        moved.push(reads);
        self.filled.notify_one();
    }

    pub(crate) fn put_heavy(&self, callers: v1::HeavyCallers) {
        let heavy = &mut self.waiting.lock().heavy;
        heavy.retain(|older| older.service != callers.service);
        heavy.push(callers);
        self.filled.notify_one();
    }

    pub(crate) fn put_baselines(&self, baselines: v1::Baselines) {
        let all = &mut self.waiting.lock().baselines;
        all.retain(|older| older.backend != baselines.backend);
        all.push(baselines);
        self.filled.notify_one();
    }

    pub(crate) fn put_connection_checks(&self, checks: Vec<v1::ConnectionCheck>) {
        let mut waiting = self.waiting.lock();
        waiting.connection_checks.get_or_insert_default().checks = checks;
        self.filled.notify_one();
    }

    /// Waits until there may be new concurrency shares or lists of heavy clients to send to the
    /// agent. This method is cancel safe.
    pub(crate) async fn filled(&self) {
        self.filled.notified().await;
    }

    pub(crate) fn take(&self) -> Option<v1::Allowances> {
        let waiting = std::mem::take(&mut *self.waiting.lock());
        (waiting != v1::Allowances::default()).then_some(waiting)
    }
}
