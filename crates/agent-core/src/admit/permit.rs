//! The permit that represents one admitted request, and ensures that its outcome is recorded
//! exactly once.

pub(super) mod pending_outcome;
pub(super) mod sampling;

use std::{
    cell,
    ops::{Deref, DerefMut},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use fleet_rules::{
    Counts as Outcome, Seen, Timestamp,
    breaker::Version,
    outcome::{FailureKind, OutcomeClass},
    steering::Fault,
    traffic::Method,
};

use self::sampling::{Counted, Sending};
use crate::admit::{
    backend::{BackendIndex, Shard},
    backpressure::{bulkhead::Tracked, endpoint_slots::EndpointSlot, learned_slots::Ending},
    counts::{
        diversion::{DiversionReason, MovedFrom},
        recorder::Tally,
    },
    latency::{
        long_polls::{Handling, WaitingPoll},
        overdue::Waited,
    },
    lease::{LateTrial, Lease},
    outliers::endpoints::FailedAt,
    rejection::RejectionReason,
    service::{RequestInfo, ServiceShard, WriteInFlight},
};
pub use crate::{admit::permit::pending_outcome::PendingOutcome, clock};

/// The permit of one admitted request, which counts as in flight until the permit is finished.
/// Dropping an unfinished permit records that the client disconnected.
///
/// The contents are boxed, because a request's future moves the permit several times.
#[derive(Debug)]
#[must_use = "keep the permit until the request ends: dropping it records a client disconnect"]
pub struct Permit(pub(crate) Box<Admitted>);

/// The state of one admitted request, which a [`Permit`] keeps in a box so that the permit is cheap
/// to move.
#[derive(Debug)]
pub struct Admitted {
    /// Whether the request is waiting for response headers, and is no long poll.
    pub(crate) waits: cell::Cell<bool>,
    pub(crate) handling: Handling,
    pub(crate) waiting_poll: Option<WaitingPoll>,
    /// When the request took its slot under the learned concurrency limit, or `None` once the slot
    /// is released.
    pub(crate) slot_taken_at: cell::Cell<Option<Timestamp>>,
    pub(crate) tracked: cell::RefCell<Option<Tracked>>,
    /// The slot that the request holds under `limits.endpoint_concurrency`.
    pub(crate) endpoint_slot: cell::RefCell<Option<EndpointSlot>>,
    /// How long the request waited in the backend's admission queue before it was admitted.
    pub(crate) queued: Duration,
    pub shard: Arc<Shard>,
    /// The request counters of the service, which record the outcome that the client sees.
    pub(crate) served: Arc<ServiceShard>,
    pub(crate) started: Instant,
    /// The time of admission (`started`) on the agent's clock.
    pub admitted: Timestamp,
    /// How long the agent waited for the backend's response headers, or `None` while it is still
    /// waiting.
    pub(crate) latency: Option<Duration>,
    /// The part of the latency that was spent connecting, which says nothing about the backend's
    /// speed.
    pub connecting: Duration,
    /// Whether response headers arrived, as opposed to a timeout or an error.
    pub(crate) has_header: bool,
    /// How long the request has waited for response headers: briefly, long, or so long that it
    /// counts as a slow call.
    pub(crate) waited: cell::Cell<Waited>,
    /// Whether the agent's process was suspended during the request. If so, the measured latency is
    /// meaningless.
    pub(crate) untimed: bool,
    /// The delay that a drill (a deliberately simulated fault) added to this request. The delay
    /// counts as part of the backend's latency.
    pub(crate) delay: Duration,
    pub(crate) trial: Option<Arc<Lease>>,
    pub(crate) version: Version,
    /// The number of times that the breaker had opened (`SharedState::shuts`) when the request was
    /// admitted. If the number has changed when the request ends, its outcome is stale and must not
    /// open the breaker again.
    pub(crate) shuts: u32,
    /// The simulated fault that a running failure drill injects into this request, if any.
    pub(crate) fault: Option<Fault>,
    /// If the request was sent to another region than intended, the backend that it was meant for
    /// and the reason for the move.
    pub moved_from: Option<MovedFrom>,
    pub(crate) failed_at: FailedAt,
    /// The attempt that is in flight.
    pub(crate) sending: cell::Cell<Option<Sending>>,
    /// The key of the request's route, its method and the prefixes of its path.
    pub(crate) route: (u64, Method, super::outliers::prefixes::Prefixes),
    pub(crate) finished: bool,
    /// Whether a retry may follow, in which case the client may never see this attempt's failure.
    pub(crate) tentative: bool,
    /// Whether the request's outcome has been added to the backend's statistics. The flag prevents
    /// counting the outcome twice.
    pub(crate) counted: bool,
    /// Makes a switch of the write region wait for this request.
    pub(crate) write: Option<WriteInFlight>,
    /// The request's priority, the keys that identify its client and decide its load-shedding
    /// order, and its kind (method, path and body size).
    pub(crate) info: RequestInfo,
}

impl Deref for Permit {
    type Target = Admitted;

    fn deref(&self) -> &Admitted {
        &self.0
    }
}

impl DerefMut for Permit {
    fn deref_mut(&mut self) -> &mut Admitted {
        &mut self.0
    }
}

impl Permit {
    /// Returns the backend that the request was admitted to.
    pub fn backend(&self) -> BackendIndex {
        self.shard.shared.index
    }

    /// Returns the version number of the control plane's decision about the backend, as of the time
    /// at which the request was admitted.
    pub fn version(&self) -> Version {
        self.version
    }

    /// Returns whether this request is a trial, which tests whether a backend with a HALF_OPEN
    /// breaker has recovered.
    pub fn is_trial(&self) -> bool {
        self.trial.is_some()
    }

    /// Returns whether this request is a write for which a switch of the write region waits.
    pub fn is_confined_write(&self) -> bool {
        self.write.is_some()
    }

    /// Returns the simulated fault that a running failure drill injects into this request, if any.
    pub fn fault(&self) -> Option<Fault> {
        self.fault
    }

    /// Records that the response headers arrived after the agent had waited `latency` for the
    /// backend. Time spent waiting for the client is excluded, because it says nothing about the
    /// backend. Without this call, the request's whole duration is used as its latency.
    pub fn answered(&mut self, latency: Duration) {
        self.release_learned_slot(|| latency + self.delay, Ending::Served);
        self.waited_for(latency);
        self.has_header = true;
        self.shard.answered(self.admitted + latency);
    }

    /// Records that response headers arrived at `now`, which shows that the backend is not stalled.
    pub fn end_stall(&self, now: Instant) {
        let at = self.admitted + now.saturating_duration_since(self.started);
        self.shard.shared.stall.served(at);
    }

    /// Records how long the agent waited for the backend, whether or not a response arrived.
    pub fn waited_for(&mut self, latency: Duration) {
        self.end_wait();
        self.latency = Some(latency + self.delay);
    }

    /// Counts the request as waiting for the backend again, because a failed attempt is being
    /// retried. The request's age is still measured from its admission.
    pub(super) fn resume_wait(&mut self) {
        if !self.is_long_poll() && !self.waits.replace(true) {
            self.shard.start_wait(self.admitted);
            let now = self.admitted + clock::elapsed(self.started);
            self.shard.take_learned_slot(self.info.priority, now);
            self.slot_taken_at.set(Some(now));
        }
    }

    fn end_wait(&mut self) {
        self.release_learned_slot(|| clock::elapsed(self.started), Ending::Unserved);
        if let Some(poll) = self.waiting_poll.take() {
            self.tracked.take();
            self.shard.shared.long_polls.end(poll);
        }
        self.stop_waiting();
    }

    /// Stops counting the request as one that waits for the backend, as when it waits for its client.
    pub fn stop_waiting(&self) {
        if self.waits.take() {
            self.shard.recorder.count(Tally::Waited);
            self.shard.waits.end(self.admitted);
        }
    }

    /// Takes over the trial that this request is, so that the request can leave without ending it.
    pub fn detach_trial(&mut self) -> Option<LateTrial> {
        Some(LateTrial::new(
            self.trial.take()?,
            self.shard.shared.clone(),
        ))
    }

    /// Marks the latency as unknown, because the agent's process was suspended during the request.
    pub fn untimed(&mut self) {
        self.untimed = true;
    }

    /// Records the delay that a drill (a deliberately simulated fault) added to this request. The
    /// delay counts as part of the backend's latency.
    pub fn delayed(&mut self, by: Duration) {
        self.delay = by;
    }

    /// Records the request's outcome. `retry_after` is the Retry-After that the backend sent, if
    /// any.
    pub fn finish(mut self, class: OutcomeClass, retry_after: Option<Duration>) {
        if let Some(wanted) = retry_after {
            self.shard.recorder.retry_after(wanted);
        }
        self.record(class);
    }

    /// Records that the backend switched protocols, as in a WebSocket upgrade, which counts as a
    /// success. The returned guard holds the request's concurrency slot until the upgraded
    /// connection closes.
    pub fn switched(mut self) -> UpgradeSlot {
        self.finished = true;
        self.end_wait();
        self.count_outcome(OutcomeClass::Success);
        self.shard.shared.tunnels.fetch_add(1, Relaxed);
        UpgradeSlot(
            self.shard.clone(),
            self.endpoint_slot.take(),
            self.write.take(),
        )
    }

    /// Ends a request that could not be sent because of a problem on this host. It counts as a
    /// rejection by the agent, not as a failure of the backend.
    pub fn withdraw(self, reason: RejectionReason) {
        self.count_fate(Tally::Refused);
        let cause = DiversionReason::of_refusal(reason, false, &self.shard.shared);
        self.shard.count_refused(cause);
        self.end(Tally::of_refusal(reason));
    }

    /// Ends a request whose client has stalled, so that another request can use its concurrency
    /// slot.
    pub fn evict(self) {
        self.end(Tally::Evicted);
    }

    /// Ends a request whose response cannot be forwarded. The client gets an error, which does not
    /// count against the backend.
    pub fn unfit_answer(self) {
        self.count_fate(Tally::Failed);
        self.end(Tally::Unfit);
    }

    /// Ends the request without recording a success or failure for the backend.
    fn end(mut self, tally: Tally) {
        self.finished = true;
        self.end_wait();
        self.endpoint_slot.take();
        self.shard.leave();
        self.shard.recorder.count(tally);
        if let Some(lease) = self.trial.take() {
            lease.finish(OutcomeClass::ClientGone, false);
            self.shard.shared.wake.notify_one();
        }
    }

    #[inline]
    fn count_fate(&self, fate: Tally) {
        self.served.count_fate(fate, self.info.priority);
    }

    /// Returns whether the breaker has opened since the request was admitted. Such a request may
    /// time out after the backend has recovered, and must not open the breaker again.
    pub(crate) fn is_straggler(&self) -> bool {
        self.trial.is_none() && self.shuts != self.shard.shared.shuts.load(Relaxed)
    }

    fn record(&mut self, class: OutcomeClass) {
        self.finished = true;
        self.end_wait();
        self.endpoint_slot.take();
        self.shard.leave();
        self.count_outcome(class);
    }

    fn count_outcome(&mut self, class: OutcomeClass) {
        match class {
            OutcomeClass::Success => self.count_fate(Tally::Success),
            OutcomeClass::Failure(_) | OutcomeClass::Overload if !self.tentative => {
                self.count_fate(Tally::Failed);
            }
            OutcomeClass::Failure(_) | OutcomeClass::Overload | OutcomeClass::ClientGone => {}
        }
        self.count_for_backend(class);
    }

    /// Counts the outcome for the backend, unless one has been counted. The client may see another.
    pub fn count_for_backend(&mut self, class: OutcomeClass) {
        if std::mem::replace(&mut self.counted, true) {
            return self.sample_end(class, Counted::default());
        }
        self.count_wait(class);
        let slow = match class {
            OutcomeClass::ClientGone => {
                let abandoned = self.is_abandoned();
                if abandoned || (!self.has_header && !self.queued.is_zero()) {
                    self.count_fate(Tally::Abandoned);
                    self.shard
                        .shared
                        .queue
                        .client_left(self.admitted + clock::elapsed(self.started));
                }
                let tally = if abandoned {
                    Tally::Abandoned
                } else {
                    Tally::ClientGone
                };
                self.shard.recorder.count(tally);
                self.sample_end(class, Counted::default());
                abandoned
            }
            _ if self.is_straggler() => {
                self.shard.recorder.count(Tally::Straggler);
                return self.sample_end(class, Counted::default());
            }
            _ => self.count(class),
        };
        let mut urgent = matches!(class, OutcomeClass::Failure(_) | OutcomeClass::Overload);
        if let Some(lease) = self.trial.take() {
            // An error says nothing about a recovery if no request like this one has succeeded.
            let is_odd = || {
                self.shard
                    .shared
                    .served
                    .load()
                    .lock()
                    .is_odd(&self.info.kind)
            };
            if urgent && class.is_response() && is_odd() {
                lease.finish(OutcomeClass::ClientGone, false);
            } else {
                lease.finish(class, slow);
            }
            urgent = true;
        }
        if urgent {
            self.shard.shared.wake.notify_one();
        }
    }

    /// Adds this request's waiting time to the backend's statistics on how long requests wait until
    /// they are served, fail or are abandoned by the client.
    fn count_wait(&self, class: OutcomeClass) {
        if self.is_long_poll() {
            return;
        }
        if matches!(class, OutcomeClass::Failure(_) | OutcomeClass::Overload) {
            // Record how long the request took to fail, because a request that tests the backend's
            // recovery would take equally long. The time is measured from the first attempt, and
            // includes retries.
            self.shard.waits.failed(clock::elapsed(self.started));
        }
        let waited = || self.latency.unwrap_or_else(|| clock::elapsed(self.started));
        let has_header = self.has_header && self.latency.is_some();
        match class {
            _ if self.untimed => {}
            OutcomeClass::Success => self.shard.waits.answered(waited()),
            OutcomeClass::ClientGone if has_header => self.shard.waits.answered(waited()),
            OutcomeClass::ClientGone => {
                self.shard.waits.left(self.queued + waited());
            }
            // A timeout counts as the client giving up, unless a retry may follow, because then the
            // client is still waiting.
            OutcomeClass::Failure(FailureKind::Timeout) if !has_header && !self.tentative => {
                self.shard.waits.left(waited());
            }
            OutcomeClass::Failure(_) | OutcomeClass::Overload => {}
        }
    }

    /// Adds this request's outcome to the backend's statistics, and returns whether the request
    /// counts as a slow call.
    fn count(&self, class: OutcomeClass) -> bool {
        let recorder = &self.shard.recorder;
        let overdue = self.waited.get() == Waited::TooLong;
        recorder.count(Tally::of_outcome(class));
        if class == OutcomeClass::Overload {
            self.shard.shared.learned_slots.count_refusal(self.admitted);
        }
        let served = class == OutcomeClass::Success;
        let took_long = !self.untimed && !self.is_long_poll() && self.time(served);
        let slow = took_long || overdue;
        if overdue {
            recorder.count(Tally::Late);
        } else if slow {
            recorder.count(Tally::Slow);
        }
        let one = |is: bool| u64::from(is);
        let counts = Outcome {
            requests: 1,
            failures: one(matches!(class, OutcomeClass::Failure(_))),
            overloads: one(class == OutcomeClass::Overload),
            slow: one(slow),
        };
        let seen = Seen {
            counts,
            overdue: 0,
            late: one(overdue),
        };
        self.shard.note(self, seen);
        self.sample_end(
            class,
            Counted {
                seen,
                slow: took_long,
            },
        );
        slow
    }

    /// Records the request's latency, and returns whether the call was slow.
    fn time(&self, served: bool) -> bool {
        let latency = self.latency.unwrap_or_else(|| clock::elapsed(self.started));
        let at = self.admitted + latency;
        let latency = latency.saturating_sub(self.connecting);
        self.shard.recorder.latency(latency);
        self.is_slow_call(latency, served && self.fault.is_none(), at)
    }
}

/// A guard that holds the concurrency slot of an upgraded connection, such as a WebSocket, after
/// the request's outcome has been counted. Dropping the guard releases the slot.
#[derive(Debug)]
pub struct UpgradeSlot(Arc<Shard>, Option<EndpointSlot>, Option<WriteInFlight>);

impl Drop for UpgradeSlot {
    fn drop(&mut self) {
        self.0.shared.tunnels.fetch_sub(1, Relaxed);
        (self.1, self.2) = (None, None);
        self.0.leave();
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if !self.finished {
            self.record(OutcomeClass::ClientGone);
        }
    }
}
