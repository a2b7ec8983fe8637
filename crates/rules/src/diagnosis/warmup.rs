//! Tells a cold endpoint or region from a slow one. Only traffic warms it, so moving its traffic away
//! would keep it slow. It counts as starting while it is new, and for as long as it is becoming faster.

use std::time::Duration;

use crate::{queue::QueueState, time::Timestamp};

/// Returns whether a latency has fallen by more than its usual variation.
pub(crate) fn is_faster(latency: f64, earlier: f64) -> bool {
    latency < 0.8 * earlier
}

/// Follows a region's return from an outage.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Warmup {
    /// The end of the current period, unless the region is warm.
    until: Option<Timestamp>,
    /// The highest latency in that period, in seconds.
    worst: f64,
}

impl Warmup {
    /// Records that the region is out of use at `now`.
    pub(crate) fn restart(&mut self, now: Timestamp) {
        *self = Self {
            until: Some(now + SLOW_START),
            worst: 0.0,
        };
    }

    /// Records the state of a region that is in use.
    pub(crate) fn observe(&mut self, queue: &QueueState, now: Timestamp) {
        self.worst = self.worst.max(queue.latency);
        let has_ended = self.until.take_if(|until| *until <= now).is_some();
        if has_ended && queue.is_slow() && is_faster(queue.latency, self.worst) {
            self.restart(now);
        }
    }

    pub(crate) const fn is_starting(self) -> bool {
        self.until.is_some()
    }
}

/// The time over which a new endpoint ramps up to its full share of traffic. This is long enough
/// for a JVM to compile its hot paths and for caches to fill.
pub const SLOW_START: Duration = Duration::from_secs(30);
