//! Counts an overdue response against its backend immediately, without waiting for a timeout or for
//! the client to give up. A hanging region is therefore detected within a second or two, even if
//! clients give up before the agent's timeouts expire.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use fleet_rules::{Counts, Seen, Timestamp, latency::Source};

use crate::{
    admit::{backend::Shard, counts::recorder::Tally, permit::Permit},
    clock,
};

/// The minimum wait before a response can count as overdue. A shorter wait says little about the
/// backend, because browsers and impatient clients often cancel requests within this time.
pub const NOTICED: Duration = Duration::from_secs(1);

/// The longest wait for a response after which a client's disconnect still counts against the
/// backend. A client that waited longer was probably on a long poll or an idle stream, because the
/// agent's own timeouts would have caught a real failure by then.
const LEAVES_BEFORE: Duration = Duration::from_secs(10);

/// How often, and for how long, a request that has exceeded a borrowed baseline checks whether
/// other kinds of request confirm that the backend is slow.
const CONFIRM_EVERY: Duration = Duration::from_millis(250);
const CONFIRM_WITHIN: Duration = Duration::from_secs(10);

/// The minimum interval, in milliseconds, between updates of a backend's last-response timestamp.
/// All cores read that timestamp, so writing it on every response would slow them down.
pub(in crate::admit) const ANSWERED_MS: u64 = 100;

/// What a request adds to the breaker's statistics when its response becomes overdue. Only the
/// `overdue` count rises, because the request has not finished yet.
const OVERDUE: Seen = Seen {
    counts: Counts {
        requests: 0,
        failures: 0,
        overloads: 0,
        slow: 0,
    },
    overdue: 1,
    late: 0,
};

/// A classification of how long a request has waited for response headers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Waited {
    /// The request has not waited long enough for the wait to count against the backend.
    #[default]
    Little,
    /// The request has waited at least [`NOTICED`], but cannot be judged overdue because the normal
    /// latency for its kind of request is unknown.
    Long,
    /// The request is overdue and has been counted as a slow call.
    TooLong,
}

impl Permit {
    /// Counts this request as a slow call if its response headers are overdue. `owed` is how long
    /// the request has waited so far, and is at least [`NOTICED`].
    ///
    /// Returns the total wait at which the caller should check again, or `None` if no further check
    /// is needed.
    pub fn owed_for(&self, owed: Duration) -> Option<Duration> {
        self.track();
        if self.is_long_poll() || self.waited.get() == Waited::TooLong || self.is_straggler() {
            return None;
        }
        match self.shard.shared.slow_calls() {
            (Some(typed), _) if owed < typed => return Some(typed),
            (Some(_), _) => self.count_overdue(),
            (None, factor) if factor > 0.0 => return self.compare_wait(owed, factor),
            (None, _) => {}
        }
        None
    }

    /// Does the work of [`Self::owed_for`] if the threshold comes from a baseline.
    fn compare_wait(&self, owed: Duration, factor: f32) -> Option<Duration> {
        let threshold = self.threshold(factor);
        if threshold.is_none_or(|threshold| threshold.source != Source::Own) {
            self.waited.set(Waited::Long);
        }
        let threshold = threshold?;
        if owed < threshold.slow_from {
            return Some(threshold.slow_from);
        }
        let now = self.admitted + clock::elapsed(self.started).max(owed);
        let is_confirmed = self.exceeded(threshold.source, now);
        if is_confirmed == Some(true) {
            self.count_overdue();
            return None;
        }
        // An endpoint is compared with its siblings, which get the same kinds of request. Its statistics
        // therefore need no confirmation, for which an agent of a large fleet sees too few requests.
        self.sample_overdue(Seen::default());
        let may_confirm = is_confirmed.is_some() && owed < threshold.slow_from + CONFIRM_WITHIN;
        may_confirm.then(|| owed + CONFIRM_EVERY)
    }

    /// Counts an overdue request as a slow call while it is still in flight, so that the breaker
    /// learns of a hanging backend without waiting for a timeout.
    fn count_overdue(&self) {
        self.waited.set(Waited::TooLong);
        self.shard.recorder.count(Tally::Overdue);
        self.shard.note(self, OVERDUE);
        self.sample_overdue(OVERDUE);
    }

    /// Returns whether a client that is disconnecting has waited long enough for the request to
    /// count against the backend.
    pub(crate) fn is_abandoned(&self) -> bool {
        if self.latency.is_some() || self.is_straggler() {
            return false;
        }
        if self.waited.get() == Waited::Long && self.nobody_was_answered() {
            self.count_overdue();
        }
        self.waited.get() == Waited::TooLong
    }

    fn nobody_was_answered(&self) -> bool {
        let answered = self.shard.shared.answered_ms.load(Relaxed);
        answered <= self.admitted.as_millis() && clock::elapsed(self.started) < LEAVES_BEFORE
    }
}

impl Shard {
    /// Records that the backend responded at the time `at`. The timestamp is used to tell whether
    /// the backend served other requests while one request was waiting.
    pub fn answered(&self, at: Timestamp) {
        let known = &self.shared.answered_ms;
        if at.as_millis() > known.load(Relaxed) + ANSWERED_MS {
            known.store(at.as_millis(), Relaxed);
        }
    }
}
