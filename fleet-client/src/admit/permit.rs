//! One admitted request. Its outcome is recorded exactly once.

pub(super) mod pending_outcome;

use std::{
    cell,
    ops::{Deref, DerefMut},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use breaker_core::{
    Counts as Outcome, Seen, Timestamp,
    breaker::Version,
    outcome::{FailureKind, OutcomeClass},
    steering::Fault,
};

use crate::admit::{
    backend::{BackendIndex, Shard},
    backpressure::places::Ending,
    counts::{
        diversion::MovedFrom,
        recorder::{Counts, Tally},
    },
    latency::overdue::Waited,
    lease::Lease,
    outliers::endpoints::FailedAt,
    refusal::RefusalReason,
    service::{RequestInfo, ServiceShard},
};
pub use crate::{admit::permit::pending_outcome::PendingOutcome, clock};

#[doc(hidden)]
pub use self::PendingOutcome as Owed;

/// One admitted request. It is in flight until it is finished. Dropping it means that its
/// client left.
///
/// Boxed, as a request's future moves it several times.
#[derive(Debug)]
#[must_use = "a permit dropped at once says that the client went away"]
pub struct Permit(pub(crate) Box<Admitted>);

/// The contents of a [`Permit`].
#[derive(Debug)]
pub struct Admitted {
    /// It waits for a response's header.
    pub(crate) waits: bool,
    /// Since when it has a place under the learned limit.
    pub(crate) place: cell::Cell<Option<Timestamp>>,
    /// How long it waited in the queue.
    pub(crate) queued: Duration,
    pub shard: Arc<Shard>,
    /// The service's counts, of what callers see.
    pub(crate) served: Arc<ServiceShard>,
    pub(crate) started: Instant,
    /// The same on the agent's clock.
    pub admitted: Timestamp,
    /// Time until the response's header came.
    pub(crate) latency: Option<Duration>,
    /// The part of it that making a connection took, which says nothing about the backend's speed.
    pub connecting: Duration,
    /// A header came, and no time-out or error instead.
    pub(crate) has_header: bool,
    /// How long it waited for that.
    pub(crate) waited: cell::Cell<Waited>,
    /// Its latency is not known, as the agent itself was suspended meanwhile.
    pub(crate) untimed: bool,
    /// A drill's delay.
    pub(crate) delay: Duration,
    pub(crate) trial: Option<Arc<Lease>>,
    pub(crate) version: Version,
    /// `SharedState::shuts` when it was admitted.
    pub(crate) shuts: u32,
    /// What a drill does to it.
    pub(crate) fault: Option<Fault>,
    /// It was meant for another backend.
    pub moved_from: Option<MovedFrom>,
    pub(crate) failed_at: FailedAt,
    pub(crate) finished: bool,
    /// Another attempt may follow, so its failure may never reach its caller.
    pub(crate) tentative: bool,
    /// Its outcome was counted for the backend.
    pub(crate) counted: bool,
    /// Its request's priority, keys and kind.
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
    /// The backend that it was admitted to.
    pub fn backend(&self) -> BackendIndex {
        self.shard.shared.index
    }

    /// The decision it was admitted under.
    pub fn version(&self) -> Version {
        self.version
    }

    /// Whether it is a trial of a HALF_OPEN backend.
    pub fn is_trial(&self) -> bool {
        self.trial.is_some()
    }

    /// The drill's effect on it.
    pub fn fault(&self) -> Option<Fault> {
        self.fault
    }

    /// The response's header arrived after this wait for the backend, which is the latency: the
    /// client's own speed says nothing about the backend. Without this call, the latency is the
    /// whole time until the end.
    pub fn answered(&mut self, latency: Duration) {
        self.leave_place(|| latency + self.delay, Ending::Served);
        self.waited_for(latency);
        self.has_header = true;
        self.shard.answered(self.admitted + latency);
    }

    /// Ends the backend's stall with the header that arrived `now`.
    pub fn end_stall(&self, now: Instant) {
        let at = self.admitted + now.saturating_duration_since(self.started);
        self.shard.shared.stall.served(at);
    }

    /// How long the gateway waited for the backend, with or without an answer.
    pub fn waited_for(&mut self, latency: Duration) {
        self.end_wait();
        self.latency = Some(latency + self.delay);
    }

    /// It waits again after a failed attempt; its age counts from its admission.
    pub(super) fn resume_wait(&mut self) {
        if !std::mem::replace(&mut self.waits, true) {
            self.shard.start_wait(self.admitted);
            let now = self.admitted + clock::elapsed(self.started);
            self.shard.take_place(self.info.priority, now);
            self.place.set(Some(now));
        }
    }

    fn end_wait(&mut self) {
        if std::mem::take(&mut self.waits) {
            self.leave_place(|| clock::elapsed(self.started), Ending::Unserved);
            self.shard.recorder.count(Tally::Waited);
            self.shard.waits.end(self.admitted);
        }
    }

    /// The agent itself was suspended meanwhile, so the latency is not known.
    pub fn untimed(&mut self) {
        self.untimed = true;
    }

    /// A drill delayed it, as the backend would have.
    pub fn delayed(&mut self, by: Duration) {
        self.delay = by;
    }

    /// Records the outcome. `retry_after` is what the backend asked for.
    pub fn finish(mut self, class: OutcomeClass, retry_after: Option<Duration>) {
        if let Some(wanted) = retry_after {
            self.shard.recorder.retry_after(wanted);
        }
        self.record(class);
    }

    /// The backend switched protocols, which is a success. The request keeps its slot until the
    /// tunnel ends.
    pub fn switched(mut self) -> Stay {
        self.finished = true;
        self.end_wait();
        self.count_outcome(OutcomeClass::Success);
        self.shard.shared.tunnels.fetch_add(1, Relaxed);
        Stay(self.shard.clone())
    }

    /// It could not be sent for a reason on this host. Counts as a refusal, not as the
    /// backend's failure.
    pub fn withdraw(self, reason: RefusalReason) {
        self.counts().count(Tally::Refused);
        self.shard.count_refused(reason);
        self.end(Tally::of_refusal(reason));
    }

    /// Its client is stalled, and its slot is needed.
    pub fn evict(self) {
        self.end(Tally::Evicted);
    }

    /// The backend's answer cannot be passed on. Its client gets an error that does not count
    /// against the backend.
    pub fn unfit_answer(self) {
        self.counts().count(Tally::Failed);
        self.end(Tally::Unfit);
    }

    /// Ends it without an outcome: nothing is said about the backend.
    fn end(mut self, tally: Tally) {
        self.finished = true;
        self.end_wait();
        self.shard.leave();
        self.shard.recorder.count(tally);
        if let Some(lease) = self.trial.take() {
            lease.finish(OutcomeClass::ClientGone, false);
            self.shard.shared.wake.notify_one();
        }
    }

    fn counts(&self) -> &Counts {
        &self.served.counts
    }

    /// Whether the breaker opened since it was admitted. Such a request may time out after the
    /// backend has recovered and must not open it again.
    pub(crate) fn is_straggler(&self) -> bool {
        self.trial.is_none() && self.shuts != self.shard.shared.shuts.load(Relaxed)
    }

    fn record(&mut self, class: OutcomeClass) {
        self.finished = true;
        self.end_wait();
        self.shard.leave();
        self.count_outcome(class);
    }

    fn count_outcome(&mut self, class: OutcomeClass) {
        match class {
            OutcomeClass::Success => self.counts().count(Tally::Success),
            OutcomeClass::Failure(_) | OutcomeClass::Overload if !self.tentative => {
                self.counts().count(Tally::Failed);
            }
            OutcomeClass::Failure(_) | OutcomeClass::Overload | OutcomeClass::ClientGone => {}
        }
        self.count_for_backend(class);
    }

    pub(crate) fn count_for_backend(&mut self, class: OutcomeClass) {
        if std::mem::replace(&mut self.counted, true) {
            return;
        }
        self.count_wait(class);
        let slow = match class {
            OutcomeClass::ClientGone => {
                let abandoned = self.is_abandoned();
                if abandoned || (!self.has_header && !self.queued.is_zero()) {
                    self.counts().count(Tally::Abandoned);
                    self.shard
                        .shared
                        .queue
                        .caller_left(self.admitted + clock::elapsed(self.started));
                }
                self.shard.recorder.count(match abandoned {
                    true => Tally::Abandoned,
                    false => Tally::ClientGone,
                });
                abandoned
            }
            _ if self.is_straggler() => {
                self.shard.recorder.count(Tally::Straggler);
                return;
            }
            _ => self.count(class),
        };
        let mut urgent = matches!(class, OutcomeClass::Failure(_) | OutcomeClass::Overload);
        if let Some(lease) = self.trial.take() {
            lease.finish(class, slow);
            urgent = true;
        }
        if urgent {
            self.shard.shared.wake.notify_one();
        }
    }

    /// Counts how long it waited until it was served, failed or was given up.
    fn count_wait(&self, class: OutcomeClass) {
        if matches!(class, OutcomeClass::Failure(_) | OutcomeClass::Overload) {
            // With all its attempts, as a trial would.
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
            // The caller of a request that goes on elsewhere still waits.
            OutcomeClass::Failure(FailureKind::Timeout) if !has_header && !self.tentative => {
                self.shard.waits.left(waited());
            }
            OutcomeClass::Failure(_) | OutcomeClass::Overload => {}
        }
    }

    /// Counts an outcome of the backend. Returns whether it was slow.
    fn count(&self, class: OutcomeClass) -> bool {
        let recorder = &self.shard.recorder;
        let overdue = self.waited.get() == Waited::TooLong;
        if let (OutcomeClass::Failure(_), FailedAt::Endpoint(endpoint)) = (class, self.failed_at) {
            self.shard.shared.failed_endpoints.add(endpoint);
        }
        recorder.count(Tally::of_outcome(class));
        if class == OutcomeClass::Overload {
            self.shard.shared.places.count_refusal(self.admitted);
        }
        let served = class == OutcomeClass::Success;
        let slow = (!self.untimed && self.time(served)) || overdue;
        match overdue {
            true => recorder.count(Tally::Late),
            false if slow => recorder.count(Tally::Slow),
            false => {}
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
        slow
    }

    /// Counts its latency. Returns whether it was slow. Usual latencies are learned from served
    /// requests.
    fn time(&self, served: bool) -> bool {
        let latency = self.latency.unwrap_or_else(|| clock::elapsed(self.started));
        let at = self.admitted + latency;
        let latency = latency.saturating_sub(self.connecting);
        self.shard.recorder.latency(latency);
        let (typed, factor) = self.shard.shared.slow_calls();
        // Latencies during a drill are not learned.
        let learned = match served && self.fault.is_none() {
            true => {
                let judged = self.shard.judge(&self.info.kind, latency, at);
                if let Some(usual) = judged.and_then(|judged| judged.usual) {
                    self.shard.recorder.took(latency, usual.mean_us);
                }
                judged.is_some_and(|judged| judged.slow)
            }
            false => {
                let usual = self.shard.usual(&self.info.kind);
                let from = usual.map(|usual| usual.slow_from_us(factor).into());
                from.is_some_and(|from| latency.as_micros() >= from)
            }
        };
        match typed {
            Some(typed) => latency >= typed,
            None => factor > 0.0 && learned,
        }
    }
}

/// The slot of a tunnel, kept after the outcome was counted.
#[derive(Debug)]
pub struct Stay(Arc<Shard>);

impl Drop for Stay {
    fn drop(&mut self) {
        self.0.shared.tunnels.fetch_sub(1, Relaxed);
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
