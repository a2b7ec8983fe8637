//! Allowances on their way to one agent: the newest of each backend and service, however slowly it reads.

use std::sync::{
    Mutex, MutexGuard, PoisonError,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use rampmeter_api::v1;
use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(crate) struct Outbox {
    waiting: Mutex<v1::Allowances>,
    filled: Notify,
    grants_limits: AtomicBool,
}

impl Outbox {
    pub(super) fn put_slots(&self, grant: v1::SlotGrant) {
        let slots = &mut self.lock().slots;
        slots.retain(|older| older.backend != grant.backend);
        slots.push(grant);
        self.filled.notify_one();
    }

    /// Whether the agent was told that it gets limits.
    pub(super) fn grants_limits(&self) -> bool {
        self.grants_limits.load(Relaxed)
    }

    /// Tells it so, with a grant if there is one.
    pub(super) fn put_limit(&self, grant: Option<v1::LimitGrant>) {
        let mut waiting = self.lock();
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

    pub(super) fn put_heavy(&self, callers: v1::HeavyCallers) {
        let heavy = &mut self.lock().heavy;
        heavy.retain(|older| older.service != callers.service);
        heavy.push(callers);
        self.filled.notify_one();
    }

    /// Waits until there may be something to take. Cancel safe.
    pub(crate) async fn filled(&self) {
        self.filled.notified().await;
    }

    pub(crate) fn take(&self) -> Option<v1::Allowances> {
        let waiting = std::mem::take(&mut *self.lock());
        (waiting != v1::Allowances::default()).then_some(waiting)
    }

    fn lock(&self) -> MutexGuard<'_, v1::Allowances> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
