//! How long requests wait for a backend: what agents report, and what a [queue](crate::queue) is
//! measured by.

use std::time::Duration;

use crate::time::Timestamp;

/// Buckets of an octave: a time is known to within an eighth.
const PER_OCTAVE: u32 = 8;

/// The first bucket ends at 16 ms.
const FIRST_OCTAVE: u32 = 4;

/// Buckets of [`Ages`]; the last begins at two minutes.
pub const BUCKETS: usize = 105;

/// Requests by how long they waited.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ages(Vec<u32>);

impl Ages {
    /// From counts by bucket. Buckets beyond [`BUCKETS`] are dropped.
    pub fn from_counts(counts: impl IntoIterator<Item = u32>) -> Self {
        let mut counts = Vec::from_iter(counts.into_iter().take(BUCKETS));
        let used = counts.iter().rposition(|count| *count > 0);
        counts.truncate(used.map_or(0, |last| last + 1));
        Self(counts)
    }

    /// The counts by bucket, up to the last that is not zero.
    pub fn counts(&self) -> &[u32] {
        &self.0
    }

    /// Adds requests that waited for this time.
    pub fn add(&mut self, waited: Duration, count: u32) {
        self.add_at(bucket(waited), count);
    }

    /// Adds all requests of `other`.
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

    /// All requests.
    pub fn total(&self) -> u64 {
        self.0.iter().copied().map(u64::from).sum()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The longest wait; zero without requests.
    pub fn longest(&self) -> Duration {
        let last = self.0.len().checked_sub(1);
        last.map_or(Duration::ZERO, |at| Duration::from_secs_f64(middle(at)))
    }

    /// The shortest wait in seconds.
    pub(crate) fn shortest(&self) -> Option<f64> {
        self.0.iter().position(|count| *count > 0).map(middle)
    }

    /// Those that waited for more than so many seconds.
    pub(crate) fn longer_than(&self, seconds: f64) -> Self {
        let counts = self.0.iter().enumerate();
        Self::from_counts(counts.map(|(at, count)| if middle(at) > seconds { *count } else { 0 }))
    }
}

/// One backend's requests since the last sample.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Waits {
    /// Requests that were meant for it, those that we refused included.
    pub wanted: u64,
    /// Requests that it served.
    pub answered: Ages,
    /// When the last of them was served; `None`: just now.
    pub answered_at: Option<Timestamp>,
    /// Requests that ended without an answer: the caller left, or a time-out expired.
    pub left: Ages,
    /// Requests that failed or were refused, by a time-out too.
    pub failed: Ages,
    /// How long the callers of new requests said that they would wait.
    pub deadlines: Ages,
    /// Requests that wait now, as far as their ages are known.
    pub waiting: Ages,
    /// All requests that wait now.
    pub in_flight: u64,
    /// Requests that wait for it at agents.
    pub held: u64,
    /// The longest recent wait that two agents saw, or the only one: one broken path is no queue.
    pub confirmed: Duration,
}

impl Waits {
    /// The longest wait of all its requests.
    pub fn longest(&self) -> Duration {
        let all = [&self.answered, &self.left, &self.waiting];
        all.map(Ages::longest).into_iter().max().unwrap_or_default()
    }
}

/// The bucket of a wait.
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

/// The middle of a bucket, in seconds.
pub(crate) fn middle(bucket: usize) -> f64 {
    let start = |bucket: usize| match (bucket as u32).checked_sub(1) {
        None => 0,
        Some(nth) => {
            let (octave, part) = (FIRST_OCTAVE + nth / PER_OCTAVE, nth % PER_OCTAVE);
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
