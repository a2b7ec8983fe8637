//! Tells requests where a service's write region is, and holds writes while it changes.
//!
//! A write counts itself as in flight before it reads the gate, and the background task closes the
//! gate before it reads the counts. With sequentially consistent operations, either the write sees
//! the closed gate, or the task sees the write. An agent can therefore confirm a switch without a
//! lock on the request path.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{
            AtomicU8, AtomicU32, AtomicU64,
            Ordering::{Relaxed, SeqCst},
        },
    },
};

use fleet_rules::{Timestamp, moves::Interchangeable};
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

use crate::{
    admit::{backend::BackendIndex, service::ServiceShard},
    clock::Clock,
};

/// The most writes of one service that an agent holds, which is ten seconds of a busy service.
const MOST_HELD: u32 = 10_000;

const NO_REGION: u32 = u32::MAX;
const OPEN: u64 = u64::MAX;

/// The write region of one service. It outlives configurations, so that requests which were routed
/// by an earlier one obey it too.
#[derive(Debug)]
pub(crate) struct WriteGate {
    interchangeable: AtomicU8,
    /// The index of the write region's backend, or `NO_REGION` if this POP does not use it.
    region: AtomicU32,
    /// `OPEN`, or the time in milliseconds until which writes wait for the gate to open.
    closed: AtomicU64,
    held: AtomicU32,
    changed: Notify,
}

impl Default for WriteGate {
    fn default() -> Self {
        Self {
            interchangeable: AtomicU8::new(Interchangeable::Always as u8),
            region: AtomicU32::new(NO_REGION),
            closed: AtomicU64::new(OPEN),
            held: AtomicU32::new(0),
            changed: Notify::new(),
        }
    }
}

impl WriteGate {
    #[inline]
    pub(crate) fn interchangeable(&self) -> Interchangeable {
        use Interchangeable::{Always, ForRepeatable, Never, WhileDown};
        [Always, ForRepeatable, WhileDown, Never][usize::from(self.interchangeable.load(SeqCst))]
    }

    pub(crate) fn region(&self) -> Option<BackendIndex> {
        let index = self.region.load(SeqCst);
        (index != NO_REGION).then_some(BackendIndex(index))
    }

    /// Returns the time until which writes wait, or `None` if the gate is open.
    pub(crate) fn closed_until(&self) -> Option<Timestamp> {
        let until = self.closed.load(SeqCst);
        (until != OPEN).then(|| Timestamp::from_millis(until))
    }

    /// Sets the gate's state, and returns whether it has changed.
    pub(crate) fn set(
        &self,
        interchangeable: Interchangeable,
        region: Option<BackendIndex>,
        closed_until: Option<Timestamp>,
    ) -> bool {
        let before = (self.interchangeable(), self.region(), self.closed_until());
        if before == (interchangeable, region, closed_until) {
            return false;
        }
        // No write may see an open gate together with a region that is not yet or no longer right.
        if let Some(until) = closed_until {
            self.closed.store(until.as_millis(), SeqCst);
        }
        let index = region.map_or(NO_REGION, |region| region.0);
        self.region.store(index, SeqCst);
        self.interchangeable.store(interchangeable as u8, SeqCst);
        if closed_until.is_none() {
            self.closed.store(OPEN, SeqCst);
        }
        self.changed.notify_waiters();
        true
    }

    /// Waits until the gate is open. Returns `false` if its time or the client's `deadline` runs out,
    /// or if too many writes are waiting.
    pub(crate) async fn opened(&self, clock: Clock, deadline: Option<Instant>) -> bool {
        struct Held<'a>(&'a AtomicU32);
        impl Drop for Held<'_> {
            fn drop(&mut self) {
                self.0.fetch_sub(1, Relaxed);
            }
        }
        let _held = Held(&self.held);
        if self.held.fetch_add(1, Relaxed) >= MOST_HELD {
            return false;
        }
        loop {
            let mut changed = pin!(self.changed.notified());
            changed.as_mut().enable();
            let Some(until) = self.closed_until() else {
                return true;
            };
            let end = Instant::now() + clock.now().until(until);
            let end = deadline.map_or(end, |deadline| deadline.min(end));
            if timeout_at(end, changed).await.is_err() {
                return false;
            }
        }
    }
}

/// Counts a write as in flight until it is dropped.
#[derive(Debug)]
pub(crate) struct WriteInFlight(Arc<ServiceShard>);

impl WriteInFlight {
    pub(crate) fn begin(shard: &Arc<ServiceShard>) -> Self {
        shard.writes_in_flight.fetch_add(1, SeqCst);
        Self(shard.clone())
    }
}

impl Drop for WriteInFlight {
    fn drop(&mut self) {
        self.0.writes_in_flight.fetch_sub(1, SeqCst);
    }
}
