//! Requests that wait at the agent while their throttled backend answers nobody.
//!
//! Sending them would leave the backend with work for callers that have left. Refusing them would fail
//! those that a plain proxy serves when the stall ends. So they are held until it answers again.

use std::{
    sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use breaker_core::Timestamp;
use tokio::time::{Instant, sleep};

use crate::admit::{
    backend::{Cell, Live},
    gate::{CoreGate, MakeRoom},
    overdue::NOTICED,
    permit::Permit,
    recorder::Tally,
    refusal::{Denied, Refusal, RefusalReason},
    service::{Service, ServiceCell, Wish},
};

/// Time between two looks of a held request at its backend.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// What requests know about a backend's stall.
#[derive(Debug, Default)]
pub(crate) struct Stall {
    /// It is stalled unless it has answered since this time, in milliseconds of the agent's clock.
    left_ms: AtomicU64,
    /// Requests are held until so many milliseconds after its last answer.
    longest_ms: AtomicU64,
    held: AtomicU32,
}

impl Stall {
    /// Sets how long after its last answer a backend counts as dead. Zero holds no request.
    pub(crate) fn configure(&self, longest: Duration) {
        self.longest_ms.store(longest.as_millis() as u64, Relaxed);
    }

    /// Requests that are held now.
    pub(crate) fn held(&self) -> u32 {
        self.held.load(Relaxed)
    }

    /// The caller of a request has left without an answer.
    pub(crate) fn caller_left(&self, admitted: Timestamp, waited: Duration) {
        let lately = admitted + waited.saturating_sub(NOTICED);
        self.left_ms.fetch_max(lately.as_millis(), Relaxed);
    }
}

impl Live {
    /// Whether it has answered nobody since shortly before a caller left, and may still recover.
    pub(crate) fn is_stalled(&self, now: Timestamp) -> bool {
        self.answered_ms.load(Relaxed) < self.stall.left_ms.load(Relaxed) && self.may_recover(now)
    }

    /// Whether its last answer is so recent that callers should wait for the next.
    pub(crate) fn may_recover(&self, now: Timestamp) -> bool {
        now.as_millis() < self.answered_ms.load(Relaxed) + self.stall.longest_ms.load(Relaxed)
    }
}

/// A held request. It counts as refused unless it is admitted.
struct Held<'a> {
    cell: &'a Cell,
    served: &'a ServiceCell,
    refused_for: Option<RefusalReason>,
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        if let Some(reason) = self.refused_for {
            self.cell.count_refused(reason);
            self.served.counts.count(Tally::Refused);
        }
        self.cell.live.stall.held.fetch_sub(1, Relaxed);
    }
}

impl CoreGate {
    /// Holds a request that the throttle of a stalled backend has not admitted, at most `until` its
    /// caller's deadline. As many are held as may be in flight.
    ///
    /// # Errors
    /// When the backend does not admit it after the stall either.
    pub(crate) async fn hold(
        &self,
        (service, wish): (&Service, &Wish),
        refusal: Refusal,
        until: Option<Instant>,
        make_room: MakeRoom<'_>,
    ) -> Result<Permit, Denied> {
        let mut regions = service.regions.iter();
        let Some(backend) = regions.find(|backend| backend.name == refusal.backend) else {
            return Err(Denied::Refused(refusal));
        };
        let (live, arrived) = (&backend.live, Instant::now());
        let before = live.stall.held.fetch_add(1, Relaxed);
        let mut held = Held {
            cell: &backend.cells[self.core()],
            served: &service.cells[self.core()],
            refused_for: Some(refusal.reason),
        };
        let has_time = |wait| until.is_none_or(|until| Instant::now() + wait < until);
        while live.is_stalled(self.now()) && live.stance.load().throttle().is_some() {
            if before >= live.max_concurrency.load(Relaxed) || !has_time(LOOK_EVERY) {
                return Err(Denied::Refused(refusal));
            }
            sleep(LOOK_EVERY).await;
        }
        // The newest first, and not all at once: the throttle must see the queue that they make.
        let turn = arrived.elapsed() / 2;
        if !has_time(turn) {
            return Err(Denied::Refused(refusal));
        }
        sleep(turn).await;
        let admitted = self.admit_waiting(service, wish, backend, make_room);
        held.refused_for = admitted.as_ref().err().map(|refusal| refusal.reason);
        admitted.map_err(Denied::Refused)
    }
}
