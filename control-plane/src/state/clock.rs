//! Estimates the store's clock, so that all replicas use the same time. The estimate is the store's
//! last reported time plus the time elapsed since. It never goes backwards, except at the store's
//! first response if this host's clock was ahead.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fleet_rules::Timestamp;
use parking_lot::Mutex;
use tokio::time::Instant;

/// This replica's estimate of the store's clock.
#[derive(Debug)]
pub(crate) struct Clock {
    start: Instant,
    reading: Mutex<Reading>,
}

#[derive(Debug)]
struct Reading {
    /// The store's time minus the time elapsed since `start`, in milliseconds.
    offset: i64,
    /// The latest time that `now` has returned, in milliseconds. `now` never returns less, so that
    /// the clock does not go backwards.
    latest: u64,
    /// Whether the store has reported its time. Until then, the clock follows this host's time.
    anchored: bool,
}

impl Clock {
    /// Creates a clock that follows this host's time until the store first responds.
    pub(crate) fn new() -> Self {
        let unix = SystemTime::now().duration_since(UNIX_EPOCH);
        let unix = unix.unwrap_or_default().as_millis();
        Self {
            start: Instant::now(),
            reading: Mutex::new(Reading {
                offset: unix as i64,
                latest: 0,
                anchored: false,
            }),
        }
    }

    /// Synchronises this clock with the store's. `now` is the time that the store reported in a
    /// response, and `took` is the round-trip time of that call.
    pub(crate) fn set(&self, now: Timestamp, took: Duration) {
        let store = now.as_millis() as i64 + took.as_millis() as i64 / 2;
        let offset = store - self.start.elapsed().as_millis() as i64;
        let mut reading = self.reading.lock();
        reading.offset = offset;
        if !std::mem::replace(&mut reading.anchored, true) {
            // This is the store's first response, so let the clock jump backwards once. Otherwise,
            // if this host's clock was ahead, the estimate would stand still until the store's time
            // caught up.
            reading.latest = 0;
        }
    }

    /// Returns how long this replica has been running.
    pub(crate) fn uptime(&self) -> Duration {
        self.start.elapsed()
    }

    /// Returns the current estimate of the store's time.
    pub(crate) fn now(&self) -> Timestamp {
        let elapsed = self.start.elapsed().as_millis() as i64;
        let mut reading = self.reading.lock();
        let now = (reading.offset + elapsed).max(0) as u64;
        reading.latest = reading.latest.max(now);
        Timestamp::from_millis(reading.latest)
    }
}

impl Default for Clock {
    fn default() -> Self {
        Self::new()
    }
}

/// Returns a uniform random number in [0, 1), for spreading out actions that would otherwise happen
/// at the same time. It uses the thread-local generator, so that simulations can seed it.
pub(crate) fn jitter() -> f64 {
    fastrand::f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_clock_follows_the_store_but_never_goes_back() {
        let clock = Clock::new();
        let store = clock.now() + Duration::from_secs(60);
        clock.set(store, Duration::from_millis(10));
        assert_eq!(clock.now(), store + Duration::from_millis(5));
        clock.set(store - Duration::from_secs(30), Duration::ZERO);
        assert_eq!(clock.now(), store + Duration::from_millis(5));
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(clock.now(), store + Duration::from_secs(30));
    }

    #[tokio::test(start_paused = true)]
    async fn a_host_that_is_ahead_of_the_store_does_not_stand_still() {
        let clock = Clock::new();
        let store = clock.now() - Duration::from_secs(3600);
        clock.set(store, Duration::ZERO);
        assert_eq!(clock.now(), store);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(clock.now(), store + Duration::from_secs(1));
    }

    #[test]
    fn jitter_stays_in_its_range_and_differs() {
        let drawn: Vec<f64> = (0..100).map(|_| jitter()).collect();
        assert!(drawn.iter().all(|j| (0.0..1.0).contains(j)), "{drawn:?}");
        assert!(drawn.windows(2).any(|pair| pair[0] != pair[1]));
    }
}
