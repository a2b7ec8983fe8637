//! Requests that fail over get the room that a region's own callers leave, which
//! [`FailoverLimit`](breaker_core::queue::FailoverLimit) finds. While their first region is open, the rest
//! waits at the agent.

use std::{
    sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    time::Duration,
};

use breaker_core::Priority;
use tokio::time::Instant;

use crate::{
    admit::{
        backend::{Backend, BackendIndex, SharedState},
        gate::{Admission, CoreGate, refusal},
        permit::Permit,
        refusal::{Denied, Refusal},
        rule::Answer,
        service::{RequestInfo, Service},
        stall::{Held, pause},
    },
    clock,
};

/// Least and most time between two looks of a held request. It is half of its wait so far, so room goes to
/// new requests, whose callers have the most time left.
const LOOK_EVERY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));

/// A backend's limit on requests in flight that fail over to it.
#[derive(Debug)]
pub struct FailoverRoom {
    /// `u32::MAX`: none.
    limit: AtomicU32,
    /// The longest wait of a held request since the last sample, in milliseconds.
    held_for_ms: AtomicU32,
    callers_leave_soon: AtomicBool,
}

impl Default for FailoverRoom {
    fn default() -> Self {
        Self {
            limit: AtomicU32::new(u32::MAX),
            held_for_ms: AtomicU32::new(0),
            callers_leave_soon: AtomicBool::new(false),
        }
    }
}

impl FailoverRoom {
    /// `None`: there is no limit.
    pub fn get(&self) -> Option<u32> {
        Some(self.limit.load(Relaxed)).filter(|limit| *limit < u32::MAX)
    }

    pub fn set(&self, limit: Option<u32>) {
        // Read first: a write would slow down other cores.
        if self.get() != limit {
            self.limit.store(limit.unwrap_or(u32::MAX), Relaxed);
        }
    }

    /// See [`QueueState::callers_leave_soon`](breaker_core::queue::QueueState::callers_leave_soon).
    pub fn set_callers_leave_soon(&self, soon: bool) {
        if self.callers_leave_soon.load(Relaxed) != soon {
            self.callers_leave_soon.store(soon, Relaxed);
        }
    }

    /// The longest wait of a held request since the last call.
    pub(crate) fn take_held_for(&self) -> Duration {
        Duration::from_millis(self.held_for_ms.swap(0, Relaxed).into())
    }
}

impl<'a> Admission<'a> {
    /// Whether a backend is at its failover limit for this request. LOW gets half of it.
    pub(super) fn is_at_limit(&self, backend: &Backend) -> bool {
        let limit = backend.shared.failover.get();
        limit.is_some_and(|limit| match self.info.priority {
            Priority::Critical | Priority::High => false,
            Priority::Normal => backend.in_flight() >= limit,
            Priority::Low => backend.in_flight() >= limit.div_ceil(2),
        })
    }

    /// Whether it comes from a throttled region, and would make this backend's callers late, too. Patient
    /// callers are served behind a queue, so none is refused for their sake.
    pub(super) fn would_overrun(&self, backend: &Backend) -> bool {
        let is_overloaded = |home: &SharedState| {
            home.is_throttled() && home.failover.callers_leave_soon.load(Relaxed)
        };
        self.is_at_limit(backend)
            && !self.waited
            && !backend.is_shut()
            && is_overloaded(&self.regions[0].shared)
    }

    /// The region to wait for, if all that could take it are at their failover limits.
    fn awaited(&self) -> Option<&'a Backend> {
        let mut others = self.regions.iter().skip(1);
        let full = others.find(|other| self.is_at_limit(other) && !other.is_shut())?;
        let has_room = self.regions.iter().enumerate().any(|(at, region)| {
            (at == 0 || self.way.uses(at)) && !region.is_shut() && !self.is_at_limit(region)
        });
        (!has_room).then_some(full)
    }

    /// Its first region's refusal, if it must wait for another. A request that may be a trial does not.
    pub(super) fn must_wait(&self) -> Option<Refusal> {
        let home = self.awaited().and(self.regions.first())?;
        let stance = home.shared.stance.load();
        let Answer::Refuse(reason) = stance.answer(self.now, false) else {
            return None;
        };
        // Leases go to agents with demand.
        self.count_demand(&home.shards[self.gate.core()]);
        Some(refusal(home, self.turned(&stance, reason, None)))
    }
}

impl CoreGate {
    /// Holds a request until a region has room, at most `until` its caller's deadline.
    ///
    /// # Errors
    /// With its first region's `refusal` when too many are held or its time is up; or as any request.
    pub(crate) async fn hold_for_failover(
        &self,
        (service, info): (&Service, &RequestInfo),
        refusal: Refusal,
        until: Option<Instant>,
        make_room: &impl Fn(BackendIndex) -> bool,
    ) -> Result<Permit, Denied> {
        let awaited = || {
            let way = service.way.load();
            let full = self.asking(service, &way, info, clock::instant()).awaited();
            service.region(&full?.name)
        };
        if let Some(full) = awaited() {
            let mut held = Held::new(self, (service, full), (&service.regions[0], refusal.reason));
            let arrived = Instant::now();
            let end = arrived + full.shared.stall.longest();
            let end = until.map_or(end, |until| until.min(end));
            while awaited().is_some() {
                let time = (arrived.elapsed() / 2).clamp(LOOK_EVERY.0, LOOK_EVERY.1);
                if held.is_one_too_many || !pause(time, Some(end)).await {
                    return Err(Denied::Refused(refusal));
                }
                let waited_ms = arrived.elapsed().as_millis() as u32;
                full.shared
                    .failover
                    .held_for_ms
                    .fetch_max(waited_ms, Relaxed);
            }
            held.refused_for = None;
        }
        let way = service.way.load();
        let request = Admission {
            make_room,
            time_left: until.map(|until| until.saturating_duration_since(Instant::now())),
            ..self.asking(service, &way, info, clock::instant())
        };
        request.admit(service)
    }
}
