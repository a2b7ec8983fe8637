//! Requests that a throttle does not admit, and that wait at the agent where a quick refusal would fail
//! callers whom a plain proxy serves.
//!
//! * While the backend answers nobody, all are held until it answers again. A 429 or `RESOURCE_EXHAUSTED`
//!   does not count: a rate limiter in front of it may give that.
//! * While it recovers from that, they stay held: the throttle does not know yet how much it takes.
//! * While it has a queue, a caller's retry is held for as long as that queue takes. Refusals would use up
//!   its retries within a second.

use std::{
    sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use breaker_core::{Timestamp, queue::QueueState};
use tokio::time::{Instant, sleep};

use crate::admit::{
    backend::{Backend, BackendIndex, Shard, SharedState},
    gate::CoreGate,
    overdue::{ANSWERED_MS, NOTICED},
    permit::Permit,
    recorder::Tally,
    refusal::{Denied, Refusal, RefusalReason},
    repeats::{Fingerprint, Repeats},
    service::{RequestInfo, Service, ServiceShard},
};

/// Time between two looks of a held request at its backend.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// What requests know about a backend's stall.
#[derive(Debug, Default)]
pub struct Stall {
    /// Approximate time of its last answer other than 429, in milliseconds of the agent's clock.
    served_ms: AtomicU64,
    /// It is stalled unless it has served since this time, likewise.
    left_ms: AtomicU64,
    /// Requests are held until so many milliseconds after its last answer.
    longest_ms: AtomicU64,
    /// How long requests spend in its queue, in milliseconds.
    queued_ms: AtomicU64,
    /// How long requests stay held after a stall, in milliseconds.
    recovery_ms: AtomicU64,
    /// When that time ends, in milliseconds of the agent's clock.
    recovered_ms: AtomicU64,
    /// How long its callers wait, in milliseconds; 0: not known.
    patience_ms: AtomicU64,
    repeats: Repeats,
    held: AtomicU32,
}

impl Stall {
    /// Sets how long after its last answer a backend counts as dead. Zero holds no request.
    pub(crate) fn configure(&self, longest: Duration) {
        self.longest_ms.store(longest.as_millis() as u64, Relaxed);
    }

    /// Sets how many seconds requests spend in the backend's queue.
    pub fn set_queued(&self, seconds: f64) {
        self.queued_ms.store((seconds * 1e3) as u64, Relaxed);
    }

    /// Sets how long requests stay held after a stall.
    pub(crate) fn set_recovery(&self, queue: &QueueState) {
        let (recovery, patience) = (queue.recovery(), queue.patience.unwrap_or_default());
        self.recovery_ms.store((recovery * 1e3) as u64, Relaxed);
        self.patience_ms.store((patience * 1e3) as u64, Relaxed);
    }

    /// Whether most callers would have left by now. The others, such as batch clients, must not pile up.
    fn exceeds_patience(&self, held_for: Duration) -> bool {
        held_for >= Duration::from_millis(self.patience_ms.load(Relaxed))
    }

    /// The backend is still stalled.
    fn postpone_recovery(&self, now: Timestamp) {
        let end = now.as_millis() + self.recovery_ms.load(Relaxed);
        self.recovered_ms.store(end, Relaxed);
    }

    /// What [`configure`](Self::configure) has set.
    pub(super) fn longest(&self) -> Duration {
        Duration::from_millis(self.longest_ms.load(Relaxed))
    }

    /// How long a retry is held.
    fn retry_waits(&self) -> Duration {
        Duration::from_millis(self.queued_ms.load(Relaxed)).min(self.longest())
    }

    /// Requests that are held now.
    pub fn held(&self) -> u32 {
        self.held.load(Relaxed)
    }

    /// The backend gave an answer other than 429.
    pub fn served(&self, at: Timestamp) {
        if at.as_millis() > self.served_ms.load(Relaxed) + ANSWERED_MS {
            self.served_ms.store(at.as_millis(), Relaxed);
        }
    }

    /// The caller of a request has left without an answer.
    pub(crate) fn caller_left(&self, admitted: Timestamp, waited: Duration) {
        let lately = admitted + waited.saturating_sub(NOTICED);
        self.left_ms.fetch_max(lately.as_millis(), Relaxed);
    }
}

impl SharedState {
    /// Whether a request that its throttle does not admit may be held.
    pub(crate) fn may_hold(&self, now: Timestamp) -> bool {
        self.is_stalled(now) || self.is_recovering(now) || !self.stall.retry_waits().is_zero()
    }

    pub(super) fn is_throttled(&self) -> bool {
        self.stance.load().throttle().is_some()
    }

    /// Whether it has served nobody since shortly before a caller left, and may still recover.
    fn is_stalled(&self, now: Timestamp) -> bool {
        self.stall.served_ms.load(Relaxed) < self.stall.left_ms.load(Relaxed)
            && self.may_recover(now)
    }

    /// Whether a held request found it stalled a moment ago.
    fn is_recovering(&self, now: Timestamp) -> bool {
        now.as_millis() < self.stall.recovered_ms.load(Relaxed) && self.may_recover(now)
    }

    /// Whether its last answer is so recent that callers should wait for the next.
    pub fn may_recover(&self, now: Timestamp) -> bool {
        now.as_millis() < self.stall.served_ms.load(Relaxed) + self.stall.longest_ms.load(Relaxed)
    }
}

/// A held request. It counts as refused unless it is admitted.
pub(super) struct Held<'a> {
    stall: &'a Stall,
    /// Of the backend that refuses it.
    shard: &'a Shard,
    served: &'a ServiceShard,
    pub(super) refused_for: Option<RefusalReason>,
    /// As many are held already as may be in flight.
    pub(super) is_one_too_many: bool,
}

impl<'a> Held<'a> {
    pub(super) fn new(
        gate: &CoreGate,
        (service, awaited): (&'a Service, &'a Backend),
        (refusing, reason): (&'a Backend, RefusalReason),
    ) -> Self {
        let before = awaited.shared.stall.held.fetch_add(1, Relaxed);
        Self {
            stall: &awaited.shared.stall,
            shard: &refusing.shards[gate.core()],
            served: &service.shards[gate.core()],
            refused_for: Some(reason),
            is_one_too_many: before >= awaited.shared.max_concurrency.load(Relaxed),
        }
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        if let Some(reason) = self.refused_for {
            self.shard.count_refused(reason);
            self.served.counts.count(Tally::Refused);
        }
        self.stall.held.fetch_sub(1, Relaxed);
    }
}

impl CoreGate {
    /// Holds a request that a backend's throttle has not admitted, at most `until` its caller's
    /// deadline. As many are held as may be in flight.
    ///
    /// # Errors
    /// When it is not to be held, or the backend does not admit it afterwards either.
    pub(crate) async fn hold(
        &self,
        (service, info, request): (&Service, &RequestInfo, Fingerprint),
        refusal: Refusal,
        until: Option<Instant>,
        make_room: &impl Fn(BackendIndex) -> bool,
    ) -> Result<Permit, Denied> {
        let Some(backend) = service.region(&refusal.backend) else {
            return Err(Denied::Refused(refusal));
        };
        let shared = &backend.shared;
        let mut held = Held::new(self, (service, backend), (backend, refusal.reason));
        let has_waited = if held.is_one_too_many {
            false
        } else if shared.is_stalled(self.now()) || shared.is_recovering(self.now()) {
            self.wait_for_recovery(shared, until).await
        } else {
            shared.stall.repeats.refuse(request, self.now())
                && self.wait_for_room(shared, request, until).await
        };
        if !has_waited {
            return Err(Denied::Refused(refusal));
        }
        let admitted = self.admit_waiting(service, info, backend, make_room);
        held.refused_for = admitted.as_ref().err().map(|refusal| refusal.reason);
        admitted.map_err(Denied::Refused)
    }

    /// Returns whether the stall and the recovery from it have ended in time.
    async fn wait_for_recovery(&self, shared: &SharedState, until: Option<Instant>) -> bool {
        let arrived = Instant::now();
        while shared.is_throttled() {
            let now = self.now();
            if shared.is_stalled(now) {
                shared.stall.postpone_recovery(now);
            } else if !shared.is_recovering(now) || shared.stall.exceeds_patience(arrived.elapsed())
            {
                break;
            }
            if !pause(LOOK_EVERY, until).await {
                return false;
            }
        }
        // The newest first, and not all at once: the throttle must see the queue that they make.
        pause(arrived.elapsed() / 2, until).await
    }

    /// Returns whether the throttle has ended in time.
    async fn wait_for_room(
        &self,
        shared: &SharedState,
        retry: Fingerprint,
        until: Option<Instant>,
    ) -> bool {
        let end = Instant::now() + shared.stall.retry_waits();
        let end = until.map_or(end, |until| until.min(end));
        while shared.is_throttled() {
            if !pause(LOOK_EVERY, Some(end)).await {
                shared.stall.repeats.refuse(retry, self.now());
                return false;
            }
        }
        true
    }
}

/// Sleeps and returns true, unless that would last `until` then.
pub(super) async fn pause(time: Duration, until: Option<Instant>) -> bool {
    let has_time = until.is_none_or(|until| Instant::now() + time < until);
    if has_time {
        sleep(time).await;
    }
    has_time
}
