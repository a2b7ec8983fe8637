//! One core's histograms of how long requests wait for a backend's response. See
//! [`fleet_rules::waits`] for how they are used.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicU16, AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use fleet_rules::{
    Timestamp,
    waits::{self, Ages, BUCKETS, Waits},
};

/// The resolution, in milliseconds, at which the start times of waiting requests are recorded.
/// Requests that start within the same interval (time step) share one counter.
const STEP_MS: u64 = 64;

/// The size of the ring buffer that counts waiting requests by their start time, with one entry per
/// `STEP_MS`. The entries cover 65 s, the default timeout. The index wraps around after that, so a
/// request that has waited longer is mistaken for a recent one.
const STEPS: u64 = 1024;

/// One core's wait-time histograms for a backend. They are allocated on the first request, because
/// many backends get none.
#[derive(Debug, Default)]
pub struct WaitCounts(OnceLock<Box<Counts>>);

#[derive(Debug)]
struct Counts {
    /// A histogram of how long served requests waited for their response. This histogram and the
    /// next three are reset whenever the background task reads them.
    answered: [AtomicU32; BUCKETS],
    left: [AtomicU32; BUCKETS],
    failed: [AtomicU32; BUCKETS],
    deadlines: [AtomicU32; BUCKETS],
    /// The number of requests that are still waiting for a response, indexed by the short interval
    /// (time step) in which they started.
    waiting: [AtomicU16; STEPS as usize],
}

impl Counts {
    fn new() -> Box<Self> {
        Box::new(Self {
            answered: [const { AtomicU32::new(0) }; BUCKETS],
            left: [const { AtomicU32::new(0) }; BUCKETS],
            failed: [const { AtomicU32::new(0) }; BUCKETS],
            deadlines: [const { AtomicU32::new(0) }; BUCKETS],
            waiting: [const { AtomicU16::new(0) }; STEPS as usize],
        })
    }

    fn waiting_since(&self, start_ms: u64) -> &AtomicU16 {
        &self.waiting[(start_ms / STEP_MS % STEPS) as usize]
    }
}

impl WaitCounts {
    fn counts(&self) -> &Counts {
        self.0.get_or_init(Counts::new)
    }

    /// Records that a request, admitted at the given time, has started waiting for response
    /// headers.
    pub(crate) fn start(&self, admitted: Timestamp) {
        let waiting = self.counts().waiting_since(admitted.as_millis());
        waiting.fetch_add(1, Relaxed);
    }

    /// Records that a request has stopped waiting for response headers. `admitted` is the time at
    /// which the request was admitted.
    pub(crate) fn end(&self, admitted: Timestamp) {
        let waiting = self.counts().waiting_since(admitted.as_millis());
        waiting.fetch_sub(1, Relaxed);
    }

    /// Records the wait time of a request that was served.
    pub(crate) fn answered(&self, waited: Duration) {
        self.counts().answered[waits::bucket(waited)].fetch_add(1, Relaxed);
    }

    /// Records how long a request had waited when its client disconnected or it timed out.
    pub(crate) fn left(&self, waited: Duration) {
        self.counts().left[waits::bucket(waited)].fetch_add(1, Relaxed);
    }

    /// Records the wait time of a request that failed or was rejected by the backend.
    pub(crate) fn failed(&self, waited: Duration) {
        self.counts().failed[waits::bucket(waited)].fetch_add(1, Relaxed);
    }

    /// Records how long a client says it is willing to wait.
    pub fn deadline(&self, left: Duration) {
        self.counts().deadlines[waits::bucket(left)].fetch_add(1, Relaxed);
    }

    /// Moves this core's statistics on waiting for responses into `into`. They consist of:
    ///
    /// * The wait times of the requests that have finished and were not taken before.
    /// * The ages of the requests that are still waiting, up to `into.in_flight` of them.
    pub(crate) fn take(&self, into: &mut Waits, now: Timestamp) {
        let Some(counts) = self.0.get() else { return };
        // Check before swapping: most buckets are zero, and a write would slow down the core that
        // owns them.
        let take = |count: &AtomicU32| match count.load(Relaxed) {
            0 => 0,
            _ => count.swap(0, Relaxed),
        };
        let taken = |all: &[AtomicU32]| Ages::from_counts(all.iter().map(take));
        into.answered.merge(&taken(&counts.answered));
        into.left.merge(&taken(&counts.left));
        into.failed.merge(&taken(&counts.failed));
        into.deadlines.merge(&taken(&counts.deadlines));
        let mut missing = into.in_flight.saturating_sub(into.waiting.total());
        for age_ms in (0..STEPS).map(|step| step * STEP_MS) {
            let Some(start_ms) = now.as_millis().checked_sub(age_ms).filter(|_| missing > 0) else {
                break;
            };
            let count = counts.waiting_since(start_ms).load(Relaxed);
            into.waiting
                .add(Duration::from_millis(age_ms), count.into());
            missing = missing.saturating_sub(count.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ended_requests_are_taken_once_and_waiting_ones_each_time() {
        let counts = WaitCounts::default();
        let at = Timestamp::from_millis;
        for start in [1000, 1000, 4000] {
            counts.start(at(start));
        }
        counts.end(at(1000));
        counts.left(Duration::from_secs(3));
        let sample = |now| {
            let mut waits = Waits {
                in_flight: 2,
                ..Default::default()
            };
            counts.take(&mut waits, at(now));
            let oldest = waits.waiting.longest().as_secs_f64().round();
            (waits.left.total(), waits.waiting.total(), oldest)
        };
        assert_eq!(sample(4000), (1, 2, 3.0));
        assert_eq!(sample(6000), (0, 2, 5.0));
    }
}
