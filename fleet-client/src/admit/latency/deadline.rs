//! Whose time ran out: a caller's deadline below the usual latency says nothing about a backend.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use crate::admit::{
    backend::Shard,
    latency::{overdue::NOTICED, request_class::RequestClass},
    permit::Permit,
};

/// A request hangs once it has taken this many times its usual latency.
const HANGS_AFTER: f32 = 3.0;

impl Shard {
    /// Whether such calls usually take longer than `time`; `None`: none was answered yet.
    pub(crate) fn is_too_short(&self, kind: &RequestClass, time: Duration) -> Option<bool> {
        Some(time < self.usual_so_far(kind)?.needed())
    }
}

impl Permit {
    /// Whether the backend had time enough to answer; `None`: no such call was answered yet.
    pub fn had_time(&self, waited: Duration) -> Option<bool> {
        Some(!self.shard.is_too_short(&self.info.kind, waited)?)
    }

    /// Whether it counts against the backend that the caller's deadline ended this wait. Without
    /// a usual latency it does after a long wait in which nobody else was answered either.
    pub fn is_late(&self, waited: Duration) -> bool {
        self.had_time(waited).unwrap_or_else(|| {
            let answered = self.shard.shared.answered_ms.load(Relaxed);
            waited >= NOTICED && answered <= self.admitted.as_millis()
        })
    }

    /// Whether it has waited far longer than usual; `None`: no such call was answered yet.
    pub fn hangs(&self, waited: Duration) -> Option<bool> {
        let usual = self.shard.usual_so_far(&self.info.kind)?;
        Some(waited.as_micros() >= usual.slow_from_us(HANGS_AFTER).into())
    }
}
