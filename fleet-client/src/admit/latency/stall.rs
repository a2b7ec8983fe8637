//! When a backend last served a request, and so whether callers should wait for the next answer.

use std::{
    sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use breaker_core::Timestamp;

use crate::admit::{backend::SharedState, latency::overdue::ANSWERED_MS};

/// What requests know about a backend's stall.
#[derive(Debug, Default)]
pub struct Stall {
    /// Approximate time of its last answer, in milliseconds of the agent's clock. A 429 or `RESOURCE_EXHAUSTED` does not
    /// count: a rate limiter in front of it may give that.
    served_ms: AtomicU64,
    /// It counts as dead so many milliseconds after that.
    longest_ms: AtomicU64,
    pub(in crate::admit) held: AtomicU32,
}

impl Stall {
    /// Sets how long after its last answer a backend counts as dead.
    pub(crate) fn configure(&self, longest: Duration) {
        self.longest_ms.store(longest.as_millis() as u64, Relaxed);
    }

    /// Requests that wait at its learned limit now.
    pub fn held(&self) -> u32 {
        self.held.load(Relaxed)
    }

    /// The backend gave an answer other than 429.
    pub fn served(&self, at: Timestamp) {
        if at.as_millis() > self.served_ms.load(Relaxed) + ANSWERED_MS {
            self.served_ms.store(at.as_millis(), Relaxed);
        }
    }
}

impl SharedState {
    /// Whether its last answer is so recent that callers should wait for the next.
    pub fn may_recover(&self, now: Timestamp) -> bool {
        now.as_millis() < self.stall.served_ms.load(Relaxed) + self.stall.longest_ms.load(Relaxed)
    }
}
