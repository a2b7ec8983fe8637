//! Decides whether an expired client deadline counts against the backend. A deadline that is
//! shorter than the baseline latency says nothing about the backend's health.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use crate::admit::{
    backend::Shard,
    latency::{
        overdue::{NOTICED, Waited},
        request_class::RequestClass,
    },
    permit::Permit,
};

/// A request is considered to hang once it has waited this many times the normal (baseline) latency
/// for its kind of request.
const HANGS_AFTER: f32 = 3.0;

impl Shard {
    /// Returns whether this kind of request normally takes longer than `time`, or `None` if no such
    /// request has had a response yet.
    pub(crate) fn is_too_short(&self, kind: &RequestClass, time: Duration) -> Option<bool> {
        Some(time < self.baseline_so_far(kind)?.needed())
    }
}

impl Permit {
    /// Returns whether `waited` is at least as long as the backend normally needs for this kind of
    /// request, or `None` if no request of this kind has had a response yet, or if it asks to wait.
    pub fn had_time(&self, waited: Duration) -> Option<bool> {
        if self.asks_to_wait() {
            return None;
        }
        Some(!self.shard.is_too_short(&self.info.kind, waited)?)
    }

    /// Returns whether the backend is to blame for a client's deadline expiring after `waited`.
    ///
    /// The backend is to blame if this kind of request normally takes less time. If the normal
    /// latency is unknown, the backend is to blame only if the wait lasted at least a second and no
    /// other request got a response meanwhile.
    pub fn is_late(&self, waited: Duration) -> bool {
        self.had_time(waited).unwrap_or_else(|| {
            let answered = self.shard.shared.answered_ms.load(Relaxed);
            waited >= NOTICED && answered <= self.admitted.as_millis()
        })
    }

    /// Returns whether the request has waited far longer than its baseline latency, or `None` if
    /// that is unknown. A kind that has had no response yet hangs once it is overdue by a borrowed
    /// baseline.
    pub fn hangs(&self, waited: Duration) -> Option<bool> {
        match self.shard.baseline_so_far(&self.info.kind) {
            _ if self.is_long_poll() => None,
            Some(normal) => Some(waited >= normal.slow_from(HANGS_AFTER)),
            None => {
                let is_learned = self.shard.shared.slow_calls().0.is_none();
                (is_learned && self.waited.get() == Waited::TooLong).then_some(true)
            }
        }
    }
}
