//! A baseline, and the histogram from which it is computed.
//!
//! Calls are compared with the median, and a latency below the 95th percentile is never slow. For
//! calls whose latencies vary widely, such as long polls or a mix of cache hits and misses, only
//! latencies far beyond the normal range are slow.

use std::time::Duration;

/// The minimum amount, in microseconds, by which a call must exceed the baseline latency to count
/// as slow. Smaller delays can be caused by a busy host or a lost packet.
const LEAST_MORE_US: u32 = 20_000;

/// The threshold for treating latencies as varying widely, as the ratio of the 95th to the 5th
/// percentile. Above this ratio, latency is assumed to depend on the request rather than on the
/// backend's health. The 5th percentile is raised to at least [`QUICK_US`] first.
const FAR_APART: u32 = 40;
const QUICK_US: u32 = 10_000;

/// The mean latency, in microseconds, from which requests seem to wait for events if their 95th
/// percentile is `WAIT_SPREAD` times their 5th. Waits for random events have a ratio of 19 to 58.
const WAITS_US: u32 = 1_000_000;
const WAIT_SPREAD: u32 = 16;

/// The mean latency, in microseconds, from which requests seem to wait even if all take equally
/// long, as idle long polls do.
const HELD_US: u32 = 10_000_000;

/// If even the quickest responses take this many microseconds, the backend works on them.
const WORKS_US: u32 = 500_000;

/// The number of histogram buckets per doubling of the latency, which keeps the error within 10 %.
const PER_OCTAVE: u32 = 4;
/// The base-2 logarithm of 256 µs, which is the upper bound of the first bucket.
const FIRST_OCTAVE: u32 = 8;
/// The number of histogram buckets. The last bucket starts at 58 s.
const BUCKETS: usize = 73;

/// The number of buckets by which a baseline may drift before it counts as changed.
const DRIFT: u8 = 2;

/// The baseline of one group of requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NormalLatency {
    /// The 5th percentile, which includes the round trip to the backend.
    pub(super) least_us: u32,
    /// The latency that calls are compared with: the median, or the 95th percentile if latencies
    /// vary widely.
    pub(super) measure_us: u32,
    /// The 95th percentile. A call that is faster than this never counts as slow.
    most_us: u32,
    mean_us: u32,
}

impl NormalLatency {
    /// Returns the mean latency in microseconds.
    pub const fn mean_us(self) -> u32 {
        self.mean_us
    }

    /// Returns the median, or the mean if that is lower or the latencies vary widely.
    pub(super) fn typical(self) -> Duration {
        Duration::from_micros(self.measure_us.min(self.mean_us).into())
    }

    /// Returns an estimate of the time that the backend needs for most calls. The estimate is the
    /// larger of the reference latency (normally the median) and the mean, plus 25 % for the width
    /// of a histogram bucket.
    pub fn needed(self) -> Duration {
        let usual = Duration::from_micros(self.measure_us.max(self.mean_us).into());
        usual + usual / PER_OCTAVE
    }

    /// Returns the latency at which a call starts to count as slow. `factor` is the multiple of the
    /// normal latency that a slow call must reach.
    pub fn slow_from(self, factor: f32) -> Duration {
        let least = self.measure_us.saturating_add(LEAST_MORE_US);
        let least = Duration::from_micros(least.max(self.most_us).into());
        self.times(factor).max(least)
    }

    /// Returns whether the latencies look like waits for an event.
    pub(super) fn looks_like_waiting(self) -> bool {
        let is_spread = self.most_us / WAIT_SPREAD >= self.least_us;
        self.mean_us >= if is_spread { WAITS_US } else { HELD_US }
    }

    /// Returns whether the latencies look like work that always takes a while.
    pub(super) fn looks_like_long_work(self) -> bool {
        self.least_us >= WORKS_US && !self.looks_like_waiting()
    }

    pub(super) const fn is_prompt(self) -> bool {
        self.mean_us < WAITS_US
    }

    /// Returns a multiple of the reference latency.
    pub(super) fn times(self, factor: f32) -> Duration {
        Duration::from_micros((self.measure_us as f32 * factor) as u64)
    }

    /// Returns the baseline for an agent whose round trip to the backend is `by_us` longer.
    pub(super) fn farther(self, by_us: u32) -> Self {
        Self {
            least_us: self.least_us.saturating_add(by_us),
            measure_us: self.measure_us.saturating_add(by_us),
            most_us: self.most_us.saturating_add(by_us),
            mean_us: self.mean_us.saturating_add(by_us),
        }
    }

    /// Returns whether the two baselines differ by more than chance explains.
    pub fn differs_from(self, other: Self) -> bool {
        let mut pairs = self.to_buckets().into_iter().zip(other.to_buckets());
        pairs.any(|(one, other)| one.abs_diff(other) > DRIFT)
    }

    /// Returns the baseline as it is written in messages.
    pub fn to_buckets(self) -> [u8; 4] {
        let most_us = self.most_us.saturating_sub(1);
        [self.least_us, self.measure_us, most_us, self.mean_us].map(bucket)
    }

    /// Reads a baseline from a message.
    pub fn from_buckets(buckets: [u8; 4]) -> Self {
        let [least, measure, most, mean] = buckets.map(|at| at.min(BUCKETS as u8 - 1));
        Self {
            least_us: middle(least),
            measure_us: middle(measure),
            most_us: start(most + 1),
            mean_us: middle(mean),
        }
    }
}

/// A histogram of latencies.
#[derive(Debug, Clone)]
pub(super) struct Times([f32; BUCKETS]);

impl Default for Times {
    fn default() -> Self {
        Self([0.0; BUCKETS])
    }
}

impl Times {
    pub(super) fn add(&mut self, took: Duration) {
        self.0[usize::from(bucket_of(took))] += 1.0;
    }

    pub(super) fn scale(&mut self, by: f32) {
        for count in &mut self.0 {
            *count *= by;
        }
    }

    pub(super) fn take(&mut self, other: &mut Self) {
        for (mine, theirs) in self.0.iter_mut().zip(&mut other.0) {
            *mine += std::mem::take(theirs);
        }
    }

    pub(super) fn total(&self) -> f32 {
        self.0.iter().sum()
    }

    pub(super) fn normal(&self) -> Option<NormalLatency> {
        let total = self.total();
        if total <= 0.0 {
            return None;
        }
        let below = |share: f32| {
            let mut left = share * total;
            let found = self.0.iter().position(|count| {
                left -= count;
                left <= 0.0
            });
            found.unwrap_or(BUCKETS - 1) as u8
        };
        let [few, half, most] = [0.05, 0.5, 0.95].map(below);
        let far_apart = start(most) > start(few).max(QUICK_US).saturating_mul(FAR_APART);
        let counts = self.0.iter().zip(0..);
        let sum: f32 = counts.map(|(count, at)| middle(at) as f32 * count).sum();
        Some(NormalLatency {
            least_us: middle(few),
            measure_us: middle(if far_apart { most } else { half }),
            most_us: start(most + 1),
            mean_us: (sum / total) as u32,
        })
    }
}

pub(super) fn bucket_of(took: Duration) -> u8 {
    bucket(u32::try_from(took.as_micros()).unwrap_or(u32::MAX))
}

/// Returns the latency that a bucket stands for.
pub(super) fn time_of(bucket: u8) -> Duration {
    Duration::from_micros(middle(bucket.min(BUCKETS as u8 - 1)).into())
}

fn bucket(took_us: u32) -> u8 {
    let octave = took_us.max(1).ilog2();
    if octave < FIRST_OCTAVE {
        return 0;
    }
    // Each doubling of the latency (octave) is divided into four buckets. The two bits below the
    // highest set bit select one of the four.
    let part = (took_us >> (octave - 2)) & (PER_OCTAVE - 1);
    let bucket = (octave - FIRST_OCTAVE) * PER_OCTAVE + part + 1;
    bucket.min(BUCKETS as u32 - 1) as u8
}

/// Returns the lower bound of a bucket, in microseconds.
fn start(bucket: u8) -> u32 {
    let Some(nth) = u32::from(bucket).checked_sub(1) else {
        return 0;
    };
    let octave = FIRST_OCTAVE + nth / PER_OCTAVE;
    let part = nth % PER_OCTAVE;
    (PER_OCTAVE + part) << (octave - 2)
}

fn middle(bucket: u8) -> u32 {
    start(bucket).midpoint(start(bucket + 1))
}
