//! Counts an overdue response against its backend immediately, without waiting for a timeout or for
//! the client to give up. A hanging region is therefore detected within a second or two, even if
//! clients give up before the agent's timeouts expire.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use breaker_core::{Counts, Seen, Timestamp};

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

/// The latency threshold from which a call counts as slow.
enum SlowFrom {
    Known(Duration),
    /// The latency that counts as slow is not known yet, because too few requests of this kind have
    /// had a response.
    Unknown,
    Never,
}

impl Permit {
    /// Counts this request as a slow call if its response headers are overdue. `owed` is how long
    /// the request has waited so far, and is at least [`NOTICED`].
    ///
    /// Returns the total wait at which the caller should check again, or `None` if no further check
    /// is needed.
    pub fn owed_for(&self, owed: Duration) -> Option<Duration> {
        if self.waited.get() == Waited::TooLong || self.is_straggler() {
            return None;
        }
        match self.shard.slow_from(self) {
            SlowFrom::Known(from) if owed < from => return Some(from),
            SlowFrom::Known(_) => self.count_overdue(),
            SlowFrom::Unknown => self.waited.set(Waited::Long),
            SlowFrom::Never => {}
        }
        None
    }

    /// Counts an overdue request as a slow call while it is still in flight, so that the breaker
    /// learns of a hanging backend without waiting for a timeout.
    fn count_overdue(&self) {
        self.waited.set(Waited::TooLong);
        self.shard.recorder.count(Tally::Overdue);
        self.shard.note(self, OVERDUE);
        self.sample_overdue(OVERDUE);
        self.shard.shared.wake.notify_one();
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
    fn slow_from(&self, permit: &Permit) -> SlowFrom {
        let (typed, factor) = self.shared.slow_calls();
        match typed {
            Some(typed) => SlowFrom::Known(typed),
            None if factor <= 0.0 => SlowFrom::Never,
            None => match self.usual(&permit.info.kind) {
                Some(usual) => {
                    let from = usual.slow_from_us(factor);
                    SlowFrom::Known(Duration::from_micros(from.into()))
                }
                None => SlowFrom::Unknown,
            },
        }
    }

    /// Records that the backend responded at the time `at`. The timestamp is used to tell whether
    /// the backend served other requests while one request was waiting.
    pub fn answered(&self, at: Timestamp) {
        let known = &self.shared.answered_ms;
        if at.as_millis() > known.load(Relaxed) + ANSWERED_MS {
            known.store(at.as_millis(), Relaxed);
        }
    }
}
