//! Decides which requests are long polls. Their duration depends on when an event occurs, so it is
//! not latency. They are not timed, are never overdue, and take no slot under the learned limit.
//!
//! The weaker a request's [hint](WaitHint), the more evidence is needed. A request that does not
//! ask to wait is a long poll only beside ordinary requests, which still reveal a hang or a queue.
//!
//! Any client can give a hint, so only about the usual number of undeclared long polls are trusted. The
//! bulkhead sees the others, and an active limit applies to them. They never start a limit, because only
//! ordinary requests show whether they occupy workers. While requests accumulate, the usual number grows
//! only slowly, and no ordinary kind of request becomes a long poll.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};

use fleet_rules::{
    Priority, Timestamp,
    latency::Key,
    rules::{Exception, Mechanism},
};

use crate::admit::{
    backend::SharedState,
    latency::{request_class::RequestClass, wait_hint::WaitHint},
    permit::Permit,
    samples::Sample,
};

/// The number of long polls that may pass a limit, as a multiple of their usual number, and the
/// number that may pass in addition.
const ALLOWED_FACTOR: f32 = 1.25;
const ALLOWED_EXTRA: u32 = 4;

/// The time constant, in seconds, of the usual number of long polls. It is long enough for a limit
/// to begin before a flood has become usual.
const USUAL_SPAN: f32 = 10.0;

/// Patient requests stand out only while there are at most this many for each ordinary request.
const PATIENT_PER_ORDINARY: f32 = 2.0;

/// The factor by which the counts of those requests fade with each request.
const FADES: f32 = 63.0 / 64.0;

/// How a backend treats a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Handling {
    Ordinary,
    LongPoll,
    /// A long poll beyond the usual number, while there is no limit. Only the bulkhead sees it.
    TrackedPoll,
    /// A long poll in excess of those that may pass the limit. It takes a slot like an ordinary
    /// request, but is not timed.
    ExcessPoll,
}

impl Handling {
    pub(crate) const fn takes_slot(self) -> bool {
        matches!(self, Self::Ordinary | Self::ExcessPoll)
    }
}

/// What all requests to one backend share about its long polls.
#[derive(Debug, Default)]
pub(crate) struct LongPolls {
    waiting: AtomicU32,
    usual: AtomicU32,
    patience_stands_out: AtomicBool,
    /// The long polls of each priority that were admitted without a slot, and not yet taken.
    admitted: [AtomicU32; Priority::ALL.len()],
}

/// Counts one long poll as waiting for its response, until it is [ended](LongPolls::end).
#[derive(Debug)]
pub(crate) struct WaitingPoll(());

impl LongPolls {
    pub(crate) fn begin(&self, handling: Handling, priority: Priority) -> Option<WaitingPoll> {
        if !handling.takes_slot() {
            self.admitted[priority as usize].fetch_add(1, Relaxed);
        }
        (handling != Handling::Ordinary).then(|| {
            self.waiting.fetch_add(1, Relaxed);
            WaitingPoll(())
        })
    }

    pub(crate) fn end(&self, _poll: WaitingPoll) {
        self.waiting.fetch_sub(1, Relaxed);
    }

    /// Removes the long polls since the last call from `wanted`, the demand for each priority.
    pub(crate) fn deduct(&self, wanted: &mut [f64; Priority::ALL.len()]) {
        for (wanted, polls) in wanted.iter_mut().zip(&self.admitted) {
            // Check before swapping, because an unnecessary write would slow down other cores.
            if polls.load(Relaxed) > 0 {
                *wanted = (*wanted - f64::from(polls.swap(0, Relaxed))).max(0.0);
            }
        }
    }

    fn has_room(&self) -> bool {
        let allowed = (ALLOWED_FACTOR * self.usual.load(Relaxed) as f32) as u32;
        self.waiting.load(Relaxed) < allowed.saturating_add(ALLOWED_EXTRA)
    }
}

/// The background task's averages, from which it updates [`LongPolls`].
#[derive(Debug, Default)]
pub(crate) struct PollAverages {
    ordinary: f32,
    patient: f32,
    waiting: f32,
    /// The usual number of requests that wait for the backend, including long polls.
    pending: f32,
    are_accumulating: bool,
    at: Option<Timestamp>,
}

impl PollAverages {
    /// Returns whether more requests wait for the backend than usual. A queue then looks like long polls.
    pub(crate) const fn are_requests_accumulating(&self) -> bool {
        self.are_accumulating
    }

    pub(crate) fn learn(&mut self, shared: &SharedState, samples: &[Sample], now: Timestamp) {
        for sample in samples {
            let hint = sample.class.wait_hint();
            if hint < WaitHint::Asks && sample.seen.counts.requests > 0 {
                let is_patient = hint == WaitHint::Patient;
                self.ordinary = FADES * self.ordinary + f32::from(!is_patient);
                self.patient = FADES * self.patient + f32::from(is_patient);
            }
        }
        let polls = &shared.long_polls;
        let before = self.at.replace(now);
        let pending = (polls.waiting.load(Relaxed) + shared.learned_slots.in_flight()) as f32;
        self.are_accumulating =
            shared.has_learned_limit() || pending > ALLOWED_FACTOR * self.pending + 1.0;
        if !shared.has_learned_limit() {
            let passed = before.map_or(USUAL_SPAN, |at| now.since(at).as_secs_f32());
            let change = polls.waiting.load(Relaxed) as f32 - self.waiting;
            let weight = (passed / USUAL_SPAN).min(1.0);
            self.waiting += change * weight;
            self.pending += (pending - self.pending) * weight;
        }
        // Check before storing, because an unnecessary write would slow down other cores.
        let usual = self.waiting.round() as u32;
        if polls.usual.load(Relaxed) != usual {
            polls.usual.store(usual, Relaxed);
        }
        let stands_out = self.patient < PATIENT_PER_ORDINARY * self.ordinary;
        if polls.patience_stands_out.load(Relaxed) != stands_out {
            polls.patience_stands_out.store(stands_out, Relaxed);
        }
    }
}

impl SharedState {
    /// Returns how the backend would treat a request of this kind now.
    #[inline]
    pub(crate) fn handling(&self, kind: &RequestClass) -> Handling {
        let hint = kind.wait_hint();
        let key = || Key::of_kind(kind.timed());
        let is_long_poll = match hint {
            WaitHint::None => false,
            WaitHint::Patient if self.long_polls.patience_stands_out.load(Relaxed) => {
                !self.baselines.table().is_long_work(key())
            }
            WaitHint::Read | WaitHint::Patient => {
                self.baselines.has_long_polls() && self.baselines.table().is_long_poll(key())
            }
            WaitHint::Asks | WaitHint::Declared => true,
        };
        match hint {
            _ if !is_long_poll || !Exception::LongPolls.decides() => Handling::Ordinary,
            WaitHint::Declared => Handling::LongPoll,
            _ if self.long_polls.has_room() => Handling::LongPoll,
            WaitHint::Asks if Mechanism::ExcessPolls.decides() => {
                if self.has_learned_limit() {
                    Handling::ExcessPoll
                } else {
                    Handling::TrackedPoll
                }
            }
            _ if self.has_learned_limit() && Mechanism::ExcessPolls.decides() => Handling::Ordinary,
            _ => Handling::LongPoll,
        }
    }
}

impl Permit {
    /// Returns whether the request's duration says nothing about the backend's speed.
    pub fn is_long_poll(&self) -> bool {
        self.handling != Handling::Ordinary
    }

    /// Returns whether the request or its route says that it is a long poll. Such a request has no
    /// baseline, and must not change that of ordinary requests for the same path.
    pub fn asks_to_wait(&self) -> bool {
        self.info.kind.wait_hint() >= WaitHint::Asks
    }
}
