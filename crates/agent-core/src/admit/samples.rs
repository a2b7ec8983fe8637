//! Passes the outcome of every request and attempt from the CPU cores to the background task.
//!
//! A core only appends a fixed-size sample to a buffer of its own. The background task merges the
//! buffers, so whatever it learns does not depend on the number of cores.

use std::{
    sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    time::Duration,
};

use fleet_rules::{
    Seen, Timestamp,
    outliers::group,
    traffic::{Attempt, Method},
};
use parking_lot::Mutex;

use crate::admit::{
    counts::dirty_set::Mark,
    latency::request_class::RequestClass,
    outliers::{endpoints::FailedAt, prefixes::Prefixes},
};

/// The maximum number of samples that a core buffers for one backend. A buffer that is half full
/// wakes the background task.
const MAX_SAMPLES: usize = 2048;

/// The outcome of a request, of one of its attempts, or of both.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Sample {
    /// The attempt at an endpoint. `None` if no endpoint was tried, or if the attempt has been
    /// sampled earlier because a retry was possible.
    pub(crate) attempt: Option<Attempt>,
    pub(crate) class: RequestClass,
    pub(crate) client: u64,
    pub(crate) route: u64,
    pub(crate) method: Method,
    pub(crate) prefixes: Prefixes,
    /// What the breaker counted. Zero for an attempt that may be retried, for a request from before
    /// the breaker opened, and for a client that left.
    pub(crate) seen: Seen,
    pub(crate) failed_at: FailedAt,
    /// Whether the backend sent a response in time. Only then can the request itself be to blame for an error.
    pub(crate) has_response: bool,
    /// The latency, if it may be learned as normal: the request was served and timed, and no drill
    /// affected it.
    pub(crate) took: Option<Duration>,
    pub(crate) at: Timestamp,
    /// The number of samples that this one stands for, which is 1 unless some were dropped.
    pub(crate) weight: u32,
}

impl Sample {
    /// Returns the key of the request's group at each level, or 0 if it has none there.
    pub(crate) fn groups(&self) -> [u16; group::LEVELS] {
        let [first, second, third] = self.prefixes.0;
        [self.method as u16 + 1, first, second, third]
    }
}

/// A sample that can stand for several.
pub(crate) trait Weighted {
    fn weight(&mut self) -> &mut u32;
}

impl Weighted for Sample {
    fn weight(&mut self) -> &mut u32 {
        &mut self.weight
    }
}

/// One core's samples for one backend, or of its responses. A request never waits for the lock, and
/// the background task holds it only to swap two vectors.
#[derive(Debug)]
pub(crate) struct Samples<T = Sample> {
    buffer: Mutex<Vec<T>>,
    /// Whether the buffer has samples, so that the background task need not lock an idle core's.
    is_filled: AtomicBool,
    /// The number of samples that found the buffer full or locked.
    dropped: AtomicU32,
    mark: Mark,
}

impl<T: Weighted> Default for Samples<T> {
    fn default() -> Self {
        Self::marking(Mark::default())
    }
}

impl<T: Weighted> Samples<T> {
    pub(crate) fn marking(mark: Mark) -> Self {
        Self {
            buffer: Mutex::default(),
            is_filled: AtomicBool::new(false),
            dropped: AtomicU32::new(0),
            mark,
        }
    }

    /// Adds a sample, and returns whether the buffer has just become half full. A full buffer drops
    /// good and bad outcomes alike, so that the failure rate stays true.
    pub(crate) fn add(&self, sample: T) -> bool {
        let buffer = self.buffer.try_lock();
        let Some(mut buffer) = buffer.filter(|buffer| buffer.len() < MAX_SAMPLES) else {
            self.dropped.fetch_add(1, Relaxed);
            return false;
        };
        buffer.push(sample);
        self.is_filled.store(true, Relaxed);
        self.mark.set();
        buffer.len() == MAX_SAMPLES / 2
    }

    /// Has the background task's next run take the samples, even if it is not the backend's turn.
    pub(crate) fn urge(&self) {
        self.mark.urge();
    }

    /// Exchanges the buffer with `empty`, if it has samples. The dropped samples are added to the
    /// weights of the others, so that request rates stay true too.
    pub(crate) fn take(&self, empty: &mut Vec<T>) {
        if !self.is_filled.load(Relaxed) {
            return;
        }
        {
            let mut buffer = self.buffer.lock();
            std::mem::swap(&mut *buffer, empty);
            self.is_filled.store(false, Relaxed);
        }
        let dropped = u64::from(self.dropped.swap(0, Relaxed));
        if dropped > 0 {
            let kept = empty.len() as u64;
            for (nth, sample) in (0..).zip(empty) {
                *sample.weight() += (dropped * (nth + 1) / kept - dropped * nth / kept) as u32;
            }
        }
    }

    /// Frees the memory of an empty buffer.
    pub(crate) fn release(&self) {
        let _unused = Some(self.buffer.lock())
            .filter(|buffer| buffer.is_empty())
            .map(|mut buffer| std::mem::take(&mut *buffer));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_buffer_changes_neither_the_rate_nor_the_share_of_failures() {
        let samples = Samples::default();
        let mut wakes = 0;
        for nth in 0..10_000 {
            let mut sample = Sample {
                weight: 1,
                ..Sample::default()
            };
            sample.seen.counts.failures = u64::from(nth % 10 == 0);
            wakes += u32::from(samples.add(sample));
        }
        let mut taken = Vec::new();
        samples.take(&mut taken);
        assert_eq!((taken.len(), wakes), (MAX_SAMPLES, 1));
        assert_eq!(taken.iter().map(|one| one.weight).sum::<u32>(), 10_000);
        let failed = taken.iter().filter(|one| one.seen.counts.failures > 0);
        let failed: u32 = failed.map(|one| one.weight).sum();
        assert!((950..=1050).contains(&failed), "{failed}");
    }
}
