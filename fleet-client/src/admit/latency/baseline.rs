//! Learns the baseline latency of each kind of request, to distinguish a slow backend from requests
//! that are slow by nature.
//!
//! Each core learns from its own requests, in fixed periods. A period with normal latencies is
//! merged into the baseline. A period with many slow calls is not, so that a backend that is slow
//! for a few minutes does not raise its own threshold. If the slowdown lasts for [`FOR_GOOD`], the
//! higher latency becomes the baseline.
//!
//! Calls are compared with the median, and a latency below the 95th percentile is never slow. For
//! calls whose latencies vary widely, such as long polls or a mix of cache hits and misses, only
//! latencies far beyond the normal range are slow.

use std::time::Duration;

use breaker_core::Timestamp;

use crate::admit::latency::request_class::RequestClass;

/// The maximum number of request kinds whose normal latency one core learns per backend. Their
/// histories take up to 85 KiB, allocated on demand.
const MAX_KINDS: usize = ENTRIES * SETS;

/// The number of entries per set in the table of learned latencies, which works like a
/// set-associative cache. Each kind of request hashes to one set. Sets are small because a lookup
/// scans the whole set.
const ENTRIES: usize = 4;
const SETS: usize = 32;

/// The number of responses needed before a request kind has a baseline latency.
const KNOWN_FROM: f32 = 20.0;

/// The length of one period of latency measurements. After each period, its latencies are merged
/// into the backend's normal (baseline) latency. Periods are short because the first period of a
/// slowdown may still be merged, which distorts the baseline.
const PERIOD: Duration = Duration::from_secs(10);

/// The factor by which the counts in the baseline latency histogram decay after each measurement
/// period. This value keeps about five minutes of history.
const FADES: f32 = 31.0 / 32.0;

/// If more than this share of the calls in a measurement period are slow, the period counts as a
/// slowdown and is kept out of the baseline latency.
const SLOW_SHARE: f32 = 0.2;

/// How long a slowdown must last before the higher latency becomes the new baseline.
const FOR_GOOD: Duration = Duration::from_secs(600);

/// How long a request kind must go unused before its learned latency may be discarded to make room
/// for another kind.
const UNUSED: Duration = Duration::from_secs(600);

/// The minimum amount, in microseconds, by which a call must exceed the baseline latency to count
/// as slow. Smaller delays can be caused by a busy host or a lost packet.
const LEAST_MORE_US: u32 = 20_000;

/// The threshold for treating latencies as varying widely, as the ratio of the 95th to the 5th
/// percentile. Above this ratio, latency is assumed to depend on the request rather than on the
/// backend's health. The 5th percentile is raised to at least [`QUICK_US`] first.
const FAR_APART: u32 = 40;
const QUICK_US: u32 = 10_000;

/// The fallback threshold for a slow call, as a multiple of the baseline latency. It applies if the
/// service has disabled slow-call detection, because slowdowns must still be recognised to keep
/// them out of the baseline.
const DEFAULT_FACTOR: f32 = 3.0;

/// The number of histogram buckets per doubling of the latency, which keeps the error within 10 %.
const PER_OCTAVE: u32 = 4;
/// The base-2 logarithm of 256 µs, which is the upper bound of the latency histogram's first
/// bucket.
const FIRST_OCTAVE: u32 = 8;
/// The number of histogram buckets. The last bucket starts at 58 s.
const BUCKETS: usize = 73;

/// A histogram of latencies.
#[derive(Debug, Clone)]
struct Times([f32; BUCKETS]);

/// The baseline latency of one kind of request, in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usual {
    /// The mean latency of this kind of request, in microseconds.
    pub(crate) mean_us: u32,
    /// The reference latency that calls are compared with: the median, or the 95th percentile if
    /// latencies vary widely.
    measure_us: u32,
    /// The 95th percentile of the latency, in microseconds. A call that is faster than this never
    /// counts as slow.
    most_us: u32,
}

/// The latency history of one kind of request.
#[derive(Debug)]
struct Learned {
    usual: Option<Usual>,
    known: Times,
    /// The recent latencies that have not been merged into the baseline yet. While the backend is
    /// slow, this histogram covers the whole slowdown.
    lately: Times,
    /// The number of responses in the current period of latency measurements. `slow` is how many of
    /// them were much slower than normal.
    responses: f32,
    slow: f32,
    began: Timestamp,
    /// When this kind of request became much slower than its normal latency, or `None` if it is not
    /// slow at present.
    slow_since: Option<Timestamp>,
    used: Timestamp,
    /// The hash of the latest call's URL, if that call was slow. Comparing it with the next slow
    /// call's URL tells one slow URL from a general slowdown. Only the latency histories that are
    /// shared by all URLs under a parent path use this field.
    slow_kind: Option<u64>,
}

/// The normal (baseline) latencies that one core has learned for one backend, per kind of request.
#[derive(Debug, Default)]
pub(crate) struct Baselines(Vec<Option<Box<(u64, Learned)>>>);

/// The result of comparing one response's latency with the baseline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Judged {
    /// The baseline latency for this kind of request, or `None` if it is not known yet.
    pub(crate) usual: Option<Usual>,
    /// Whether the call took much longer than the baseline.
    pub(crate) slow: bool,
}

impl Baselines {
    /// Returns the baseline latency of this kind of request.
    pub(crate) fn of(&self, kind: &RequestClass) -> Option<Usual> {
        self.find(kind)?.usual
    }

    /// Returns the baseline latency of this kind of request, even if it is based on very few
    /// responses.
    pub(crate) fn so_far(&self, kind: &RequestClass) -> Option<Usual> {
        let learned = self.find(kind)?;
        learned.usual.or_else(|| learned.lately.usual())
    }

    fn find(&self, kind: &RequestClass) -> Option<&Learned> {
        let key = kind.timed();
        let mut set = self.0.get(set(key)).into_iter().flatten().flatten();
        set.find(|known| known.0 == key).map(|known| &known.1)
    }

    /// Compares a response's latency with the baseline, and adds it to the history.
    pub(crate) fn answered(
        &mut self,
        kind: &RequestClass,
        took: Duration,
        at: Timestamp,
        factor: f32,
    ) -> Judged {
        let took_us = micros(took);
        let factor = if factor > 0.0 { factor } else { DEFAULT_FACTOR };
        let own = self.learned(kind.timed(), at);
        let judged = own.map(|own| own.answered(took_us, at, factor));
        if let Some(judged) = judged
            && judged.usual.is_some()
        {
            return judged;
        }
        // This URL is too rare to have its own baseline latency, so compare the call with all URLs
        // under the same parent path. A single URL may be slow by nature, so the call counts as
        // slow only if the previous call was slow too and had a different URL.
        let folder = self.learned(kind.timed_with_neighbours(), at);
        let slow = folder.is_some_and(|folder| {
            let slow = folder.answered(took_us, at, factor).slow;
            let before = std::mem::replace(&mut folder.slow_kind, slow.then_some(kind.url));
            slow && before.is_some_and(|before| before != kind.url)
        });
        Judged { usual: None, slow }
    }

    /// Returns the latency history for a request kind, creating it if needed. Returns `None` if the
    /// table is full and no entry can be replaced.
    fn learned(&mut self, key: u64, at: Timestamp) -> Option<&mut Learned> {
        if self.0.is_empty() {
            self.0.resize_with(MAX_KINDS, || None);
        }
        let set = &mut self.0[set(key)];
        let is_it = |place: &Option<Box<(u64, Learned)>>| {
            place.as_ref().is_some_and(|known| known.0 == key)
        };
        let at_place = match set.iter().position(is_it) {
            Some(found) => found,
            None => {
                let free = set.iter().position(Option::is_none);
                let place = free.or_else(|| least_needed(set, at))?;
                match &mut set[place] {
                    Some(known) => **known = (key, Learned::new(at)),
                    none => *none = Some(Box::new((key, Learned::new(at)))),
                }
                place
            }
        };
        set[at_place].as_mut().map(|known| &mut known.1)
    }
}

/// Returns the range of table indices in which a request kind can be stored.
fn set(key: u64) -> std::ops::Range<usize> {
    // Use the high bits of the hash, which are better mixed.
    let first = (key >> 32) as usize % SETS * ENTRIES;
    first..first + ENTRIES
}

/// Chooses the entry of the latency table to replace: the least recently used among those that have
/// no baseline yet or have long been idle. Returns `None` if all entries are still needed.
fn least_needed(set: &[Option<Box<(u64, Learned)>>], at: Timestamp) -> Option<usize> {
    let kinds = set.iter().enumerate();
    let spare = kinds.filter_map(|(place, known)| {
        let (_, learned) = &**known.as_ref()?;
        let needed = learned.usual.is_some() && at.since(learned.used) < UNUSED;
        (!needed).then_some((learned.used, place))
    });
    spare.min().map(|(_, place)| place)
}

fn micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}

impl Usual {
    /// Returns an estimate of the time that the backend needs for most calls of this kind. The
    /// estimate is the larger of the reference latency (normally the median) and the mean, plus 25
    /// % for the width of a histogram bucket.
    pub(crate) fn needed(&self) -> Duration {
        let usual = Duration::from_micros(self.measure_us.max(self.mean_us).into());
        usual + usual / PER_OCTAVE
    }

    /// Returns the latency, in microseconds, at which a call starts to count as slow. `factor` is
    /// the multiple of the normal latency that a slow call must reach.
    pub(crate) fn slow_from_us(&self, factor: f32) -> u32 {
        let times = (self.measure_us as f32 * factor) as u32;
        let least = self.measure_us.saturating_add(LEAST_MORE_US);
        times.max(least).max(self.most_us)
    }
}

impl Learned {
    fn new(at: Timestamp) -> Self {
        Self {
            usual: None,
            known: Times::default(),
            lately: Times::default(),
            responses: 0.0,
            slow: 0.0,
            began: at,
            slow_since: None,
            used: at,
            slow_kind: None,
        }
    }

    fn answered(&mut self, took_us: u32, at: Timestamp, factor: f32) -> Judged {
        let over = match self.usual {
            None => self.responses >= KNOWN_FROM,
            Some(_) => self.responses > 0.0 && at.since(self.began) >= PERIOD,
        };
        if over {
            self.judge(at);
        }
        if self.responses == 0.0 {
            self.began = at;
        }
        let usual = self.usual;
        let slow = usual.is_some_and(|usual| took_us >= usual.slow_from_us(factor));
        self.used = at;
        self.responses += 1.0;
        self.slow += f32::from(u8::from(slow));
        self.lately.add(took_us);
        Judged { usual, slow }
    }

    /// Ends a period of measuring latencies. If few calls were slow, the period's latencies are
    /// merged into the baseline. If many were slow, the period starts or extends a slowdown, which
    /// is kept out of the baseline.
    fn judge(&mut self, at: Timestamp) {
        let slow = self.slow > SLOW_SHARE * self.responses;
        match self.slow_since {
            None if slow => {
                self.slow_since = Some(self.began);
                self.lately = Times::default();
            }
            Some(since) if slow && at.since(since) < FOR_GOOD => {}
            Some(since) if slow => {
                // The slowdown has lasted long enough to become the new baseline. Scale its counts
                // down to those of a single period, so that new latencies quickly outweigh them if
                // the backend recovers.
                let periods = at.since(since).as_secs_f32() / PERIOD.as_secs_f32();
                self.known = std::mem::take(&mut self.lately);
                self.known.scale(1.0 / periods.max(1.0));
                self.slow_since = None;
                self.usual = self.known.usual();
            }
            // The slowdown ended partway through this period. Discard the period's latencies,
            // because the slow ones would distort the baseline.
            Some(_) => {
                self.slow_since = None;
                self.lately = Times::default();
            }
            None => {
                self.known.scale(FADES);
                self.known.take(&mut self.lately);
                self.usual = self.known.usual();
            }
        }
        self.responses = 0.0;
        self.slow = 0.0;
    }
}

impl Default for Times {
    fn default() -> Self {
        Self([0.0; BUCKETS])
    }
}

impl Times {
    fn add(&mut self, took_us: u32) {
        self.0[bucket(took_us)] += 1.0;
    }

    fn scale(&mut self, by: f32) {
        for count in &mut self.0 {
            *count *= by;
        }
    }

    fn take(&mut self, other: &mut Self) {
        for (mine, theirs) in self.0.iter_mut().zip(&mut other.0) {
            *mine += std::mem::take(theirs);
        }
    }

    fn usual(&self) -> Option<Usual> {
        let total: f32 = self.0.iter().sum();
        if total <= 0.0 {
            return None;
        }
        let below = |share: f32| {
            let mut left = share * total;
            let found = self.0.iter().position(|count| {
                left -= count;
                left <= 0.0
            });
            found.unwrap_or(BUCKETS - 1)
        };
        let few = below(0.05);
        let half = below(0.5);
        let most = below(0.95);
        let far_apart = start(most) > start(few).max(QUICK_US).saturating_mul(FAR_APART);
        let counts = self.0.iter().enumerate();
        let sum: f32 = counts.map(|(at, count)| middle(at) as f32 * count).sum();
        Some(Usual {
            mean_us: (sum / total) as u32,
            measure_us: middle(if far_apart { most } else { half }),
            most_us: start(most + 1),
        })
    }
}

fn bucket(took_us: u32) -> usize {
    let octave = took_us.max(1).ilog2();
    if octave < FIRST_OCTAVE {
        return 0;
    }
    // Each doubling of the latency (octave) is divided into four histogram buckets. The two bits
    // below the highest set bit select one of the four.
    let part = (took_us >> (octave - 2)) & (PER_OCTAVE - 1);
    let bucket = (octave - FIRST_OCTAVE) * PER_OCTAVE + part + 1;
    (bucket as usize).min(BUCKETS - 1)
}

/// Returns the lower bound of a histogram bucket, in microseconds.
fn start(bucket: usize) -> u32 {
    let Some(nth) = (bucket as u32).checked_sub(1) else {
        return 0;
    };
    let octave = FIRST_OCTAVE + nth / PER_OCTAVE;
    let part = nth % PER_OCTAVE;
    (PER_OCTAVE + part) << (octave - 2)
}

fn middle(bucket: usize) -> u32 {
    start(bucket).midpoint(start(bucket + 1))
}

#[cfg(test)]
mod tests;
