//! The agent's monotonic clock, which gives times as plain milliseconds.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use fleet_rules::time::Timestamp;

/// The clock's value when the agent starts. It is two days rather than zero, so that decisions
/// restored from before a restart can have timestamps in the past.
const START: Duration = Duration::from_secs(2 * 24 * 3600);

/// A monotonic clock that counts milliseconds, starting at `START`.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    start: Instant,
}

impl Clock {
    /// Creates a clock that starts at the current instant.
    #[allow(clippy::new_without_default)]
    pub fn new() -> Self {
        Self { start: instant() }
    }

    /// Returns the current time.
    pub fn now(&self) -> Timestamp {
        self.at(instant())
    }

    /// Converts `instant` to a time on this clock. An instant before the clock's start is clamped
    /// to the start.
    pub fn at(&self, instant: Instant) -> Timestamp {
        Timestamp::from_millis(self.nanos_at(instant) / 1_000_000)
    }

    /// Converts `instant` to nanoseconds on this clock.
    pub fn nanos_at(&self, instant: Instant) -> u64 {
        let elapsed = instant.saturating_duration_since(self.start);
        (START + elapsed).as_nanos() as u64
    }
}

/// Returns the current instant from tokio's clock, which is the host's clock or, in a simulation,
/// virtual time.
#[inline]
pub fn instant() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// Returns the time elapsed since `earlier` on tokio's clock.
#[inline]
pub fn elapsed(earlier: Instant) -> Duration {
    instant().saturating_duration_since(earlier)
}

/// Returns the Unix time in milliseconds. It is used for display and for data that outlives the
/// process, and is never compared with another host's clock.
pub fn unix_ms() -> u64 {
    if let Some(network) = crate::simulation::network() {
        return network.unix_ms();
    }
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_millis() as u64)
}

/// Converts a time on the agent's clock to nanoseconds.
pub fn nanos(at: Timestamp) -> u64 {
    at.as_millis().saturating_mul(1_000_000)
}
