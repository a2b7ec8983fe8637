//! Tracks when a backend last served a request. A backend that has served one recently may only
//! have stalled, so new requests should wait for the backend instead of being rejected.

use std::{
    sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use fleet_rules::Timestamp;

use crate::admit::{backend::SharedState, latency::overdue::ANSWERED_MS};

/// The state that requests use to tell a briefly stalled backend from a dead one.
#[derive(Debug, Default)]
pub struct Stall {
    /// The approximate time of the backend's last response, in milliseconds on the agent's clock. A
    /// 429 or `RESOURCE_EXHAUSTED` does not count, because it may come from a rate limiter in front
    /// of the backend.
    served_ms: AtomicU64,
    /// The time without a response, in milliseconds, after which the backend counts as dead.
    longest_ms: AtomicU64,
    pub(in crate::admit) held: AtomicU32,
}

impl Stall {
    /// Sets how long the backend may go without responding before it counts as dead rather than
    /// briefly stalled.
    pub(crate) fn configure(&self, longest: Duration) {
        self.longest_ms.store(longest.as_millis() as u64, Relaxed);
    }

    /// Returns the number of requests currently queued at the backend's learned concurrency limit.
    pub fn held(&self) -> u32 {
        self.held.load(Relaxed)
    }

    /// Records that the backend sent a response other than 429 at the time `at`, which shows that
    /// the backend is still alive.
    pub fn served(&self, at: Timestamp) {
        if at.as_millis() > self.served_ms.load(Relaxed) + ANSWERED_MS {
            self.served_ms.store(at.as_millis(), Relaxed);
        }
    }
}

impl SharedState {
    /// Returns whether the backend has sent this agent a response after the time `since`.
    pub fn has_responded_since(&self, since: Timestamp) -> bool {
        self.answered_ms.load(Relaxed) > since.as_millis()
    }

    /// Returns whether the backend responded recently enough that clients should wait for it to
    /// recover.
    pub fn may_recover(&self, now: Timestamp) -> bool {
        now.as_millis() < self.stall.served_ms.load(Relaxed) + self.stall.longest_ms.load(Relaxed)
    }
}
