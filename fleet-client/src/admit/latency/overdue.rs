//! Counts an overdue response against its backend at once, before a time-out or the caller ends
//! it. So a region that hangs is detected within a second or two, and callers that leave
//! earlier than our time-outs are counted.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use breaker_core::{Counts, Seen, Timestamp};

use crate::{
    admit::{backend::Shard, counts::recorder::Tally, permit::Permit},
    clock,
};

/// No response is overdue before this. Browsers and impatient callers often cancel earlier.
pub const NOTICED: Duration = Duration::from_secs(1);

/// A caller that leaves after longer was waiting for a long poll or a silent stream. Failures
/// are found by our own time-outs by then.
const LEAVES_BEFORE: Duration = Duration::from_secs(10);

/// Precision of a backend's last answer. More frequent writes would slow down other cores.
pub(in crate::admit) const ANSWERED_MS: u64 = 100;

/// An overdue request as the breaker counts it.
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

/// How long a request has waited for a header.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Waited {
    /// The wait was short.
    #[default]
    Little,
    /// [`NOTICED`] or more, and its usual latency is not known.
    Long,
    /// Counted as a slow call.
    TooLong,
}

/// Latency from which a call is slow.
enum SlowFrom {
    Known(Duration),
    /// Too few such calls were answered.
    Unknown,
    Never,
}

impl Permit {
    /// The backend has owed a header for [`NOTICED`] or more. Returns when to call this again,
    /// counted from the same start.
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

    /// Counts it as a slow call before its end.
    fn count_overdue(&self) {
        self.waited.set(Waited::TooLong);
        self.shard.recorder.count(Tally::Overdue);
        self.shard.note(self, OVERDUE);
        self.shard.shared.wake.notify_one();
    }

    /// The caller leaves. Returns whether it has waited too long.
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

    /// The backend answered a request.
    pub fn answered(&self, at: Timestamp) {
        let known = &self.shared.answered_ms;
        if at.as_millis() > known.load(Relaxed) + ANSWERED_MS {
            known.store(at.as_millis(), Relaxed);
        }
    }
}
