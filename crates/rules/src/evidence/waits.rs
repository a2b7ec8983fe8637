//! Histograms of how long requests wait for a backend. Agents report them, and a backend's
//! [queue](crate::queue) is measured from them.

use std::time::Duration;

use crate::time::Timestamp;

/// The resolution of a histogram of request wait times. Each doubling of the wait time is divided
/// into this many buckets, which gives a precision of one eighth.
const PER_OCTAVE: u32 = 8;

/// The upper bound of a wait-time histogram's first bucket, as a power of two in milliseconds. That
/// bucket holds all waits below 2^4 = 16 ms.
const FIRST_OCTAVE: u32 = 4;

/// The number of buckets in an [`Ages`] histogram. The last bucket starts at two minutes.
pub const BUCKETS: usize = 105;

/// A histogram of requests by how long they waited.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ages(Vec<u32>);

impl Ages {
    /// Creates a histogram from its bucket counts. Buckets beyond [`BUCKETS`] are dropped.
    pub fn from_counts(counts: impl IntoIterator<Item = u32>) -> Self {
        let mut counts = Vec::from_iter(counts.into_iter().take(BUCKETS));
        let used = counts.iter().rposition(|count| *count > 0);
        counts.truncate(used.map_or(0, |last| last + 1));
        Self(counts)
    }

    /// Returns the number of requests in each bucket of this wait-time histogram, without trailing
    /// empty buckets.
    pub fn counts(&self) -> &[u32] {
        &self.0
    }

    /// Adds `count` requests to the histogram, each with the wait time `waited`.
    pub fn add(&mut self, waited: Duration, count: u32) {
        self.add_at(bucket(waited), count);
    }

    /// Adds the counts of the histogram `other` to this histogram.
    pub fn merge(&mut self, other: &Self) {
        for (at, count) in other.0.iter().enumerate().rev() {
            self.add_at(at, *count);
        }
    }

    fn add_at(&mut self, at: usize, count: u32) {
        if count == 0 {
            return;
        }
        if self.0.len() <= at {
            self.0.resize(at + 1, 0);
        }
        self.0[at] = self.0[at].saturating_add(count);
    }

    /// Returns the total number of requests.
    pub fn total(&self) -> u64 {
        self.0.iter().copied().map(u64::from).sum()
    }

    /// Returns whether the histogram contains no requests.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the longest wait, or zero if there are no requests.
    pub fn longest(&self) -> Duration {
        let last = self.0.len().checked_sub(1);
        last.map_or(Duration::ZERO, |at| Duration::from_secs_f64(middle(at)))
    }

    /// Returns the shortest wait in seconds, or `None` if there are no requests.
    pub(crate) fn shortest(&self) -> Option<f64> {
        self.0.iter().position(|count| *count > 0).map(middle)
    }

    /// Returns a histogram of only the requests that waited longer than `seconds`.
    pub(crate) fn longer_than(&self, seconds: f64) -> Self {
        let counts = self.0.iter().enumerate();
        Self::from_counts(counts.map(|(at, count)| if middle(at) > seconds { *count } else { 0 }))
    }
}

/// The numbers of requests to one backend, and how long they waited, since the backend's queue was
/// last measured.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Waits {
    /// The number of requests destined for the backend, including those that agents rejected.
    pub wanted: u64,
    /// The latencies of the requests that the backend served.
    pub answered: Ages,
    /// The time at which the last request was served. `None` means just now.
    pub answered_at: Option<Timestamp>,
    /// The wait times of requests that ended without a response, because the client disconnected or
    /// a timeout expired.
    pub left: Ages,
    /// The wait times of requests that failed or that the backend rejected, including timeouts.
    pub failed: Ages,
    /// The deadlines that clients set on new requests.
    pub deadlines: Ages,
    /// The ages of the requests currently in flight, where known.
    pub waiting: Ages,
    /// The number of requests currently in flight.
    pub in_flight: u64,
    /// The number of requests queued at agents for the backend.
    pub held: u64,
    /// The longest time that a request recently waited for the backend, as confirmed by at least
    /// two agents. The confirmation keeps one broken network path from looking like a queue. If the
    /// backend has only one agent, that agent's measurement is used.
    pub confirmed: Duration,
}

impl Waits {
    /// Returns the longest wait among served, abandoned and pending requests.
    pub fn longest(&self) -> Duration {
        let all = [&self.answered, &self.left, &self.waiting];
        all.map(Ages::longest).into_iter().max().unwrap_or_default()
    }
}

/// Returns the index of the histogram bucket for a wait time.
#[inline]
pub fn bucket(waited: Duration) -> usize {
    let millis = u32::try_from(waited.as_millis()).unwrap_or(u32::MAX);
    let octave = millis.max(1).ilog2();
    if octave < FIRST_OCTAVE {
        return 0;
    }
    let part = (millis >> (octave - PER_OCTAVE.ilog2())) % PER_OCTAVE;
    let bucket = (octave - FIRST_OCTAVE) * PER_OCTAVE + part + 1;
    (bucket as usize).min(BUCKETS - 1)
}

/// Returns the wait time, in seconds, that represents a histogram bucket: the midpoint of the
/// bucket's range.
pub(crate) fn middle(bucket: usize) -> f64 {
    let start = |bucket: usize| match (bucket as u32).checked_sub(1) {
        None => 0,
        Some(nth) => {
            let octave = FIRST_OCTAVE + nth / PER_OCTAVE;
            let part = nth % PER_OCTAVE;
            (PER_OCTAVE + part) << (octave - PER_OCTAVE.ilog2())
        }
    };
    f64::from(start(bucket) + start(bucket + 1)) / 2000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_is_known_to_within_an_eighth() {
        for millis in [16, 17, 100, 999, 1500, 3000, 30_000, 120_000] {
            let waited = Duration::from_millis(millis);
            let error = middle(bucket(waited)) / waited.as_secs_f64() - 1.0;
            assert!(error.abs() <= 0.0625, "{millis} ms: {error}");
        }
        assert_eq!(bucket(Duration::ZERO), 0);
        assert_eq!(bucket(Duration::MAX), BUCKETS - 1);
    }

    #[test]
    fn counts_of_a_report_are_bounded_and_add_up() {
        let mut ages = Ages::from_counts([0, 2, 0, 0]);
        assert_eq!(ages.counts(), [0, 2]);
        ages.merge(&Ages::from_counts(std::iter::repeat_n(u32::MAX, 10_000)));
        assert_eq!(ages.counts(), [u32::MAX; BUCKETS]);
    }
}
