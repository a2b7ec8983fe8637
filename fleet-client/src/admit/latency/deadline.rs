//! Decides whether an expired client deadline counts against the backend. A deadline that is
//! shorter than the baseline latency says nothing about the backend's health.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use crate::admit::{
    backend::Shard,
    latency::{overdue::NOTICED, request_class::RequestClass},
    permit::Permit,
};

/// The multiple of its baseline latency after which a request is considered to hang.
const HANGS_AFTER: f32 = 3.0;

impl Shard {
    /// Returns whether this kind of request normally takes longer than `time`, or `None` if no such
    /// request has had a response yet.
    pub(crate) fn is_too_short(&self, kind: &RequestClass, time: Duration) -> Option<bool> {
        Some(time < self.usual_so_far(kind)?.needed())
    }
}

impl Permit {
    /// Returns whether `waited` was long enough for the backend to respond, or `None` if no request
    /// of this kind has had a response yet.
    pub fn had_time(&self, waited: Duration) -> Option<bool> {
        Some(!self.shard.is_too_short(&self.info.kind, waited)?)
    }

    /// Returns whether the backend is to blame for a client's deadline expiring after `waited`. It
    /// is to blame if this kind of request normally takes less time. If the normal latency is
    /// unknown, it is to blame only if the wait was at least a second and the backend responded to
    /// no other request meanwhile.
    pub fn is_late(&self, waited: Duration) -> bool {
        self.had_time(waited).unwrap_or_else(|| {
            let answered = self.shard.shared.answered_ms.load(Relaxed);
            waited >= NOTICED && answered <= self.admitted.as_millis()
        })
    }

    /// Returns whether the request has waited far longer than its baseline latency, or `None` if no
    /// request of this kind has had a response yet.
    pub fn hangs(&self, waited: Duration) -> Option<bool> {
        let usual = self.shard.usual_so_far(&self.info.kind)?;
        Some(waited.as_micros() >= usual.slow_from_us(HANGS_AFTER).into())
    }
}
