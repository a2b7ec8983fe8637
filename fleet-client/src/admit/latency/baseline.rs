//! Learns the usual latency of each kind of request, to distinguish a slow backend from requests that
//! are slow by nature.
//!
//! Each core learns from its own requests. Latencies are counted in periods. A period with
//! usual latencies is added to the known ones; a period with many slow calls is not, so that a
//! backend which is slow for some minutes does not raise its own threshold. After [`FOR_GOOD`],
//! the slower latency becomes the usual one.
//!
//! The median is the reference. Latencies that one call in twenty has anyway are never slow.
//! For calls with widely spread latencies (long polls, cached and other answers), only
//! latencies far beyond the longest are.

use std::time::Duration;

use breaker_core::Timestamp;

use crate::admit::latency::request_class::RequestClass;

/// Kinds that one core keeps for one backend: up to 85 KiB, allocated as needed.
const MAX_KINDS: usize = PLACES * SETS;

/// Slots that a kind may be in, few so that a look-up takes nanoseconds.
const PLACES: usize = 4;
const SETS: usize = 32;

/// Answers needed to know a kind's usual latency.
const KNOWN_FROM: f32 = 20.0;

/// Length of a period. Short, as the start of a slow spell falls into a period that is good
/// until then.
const PERIOD: Duration = Duration::from_secs(10);

/// Weight of old counts after each period, which keeps about five minutes.
const FADES: f32 = 31.0 / 32.0;

/// A period with a larger share of slow calls belongs to a slow spell.
const SLOW_SHARE: f32 = 0.2;

/// After this time, a slower latency becomes the usual one.
const FOR_GOOD: Duration = Duration::from_secs(600);

/// A kind without requests for this long may be replaced.
const UNUSED: Duration = Duration::from_secs(600);

/// Least delay for a slow call: a busy host or a lost packet costs as much.
const LEAST_MORE_US: u32 = 20_000;

/// If the 95th percentile is more than this many times the 5th, latencies depend on the request
/// and not on the backend. Those below [`QUICK_US`] count as equal.
const FAR_APART: u32 = 40;
const QUICK_US: u32 = 10_000;

/// Factor that detects slow spells where slow calls are off.
const DEFAULT_FACTOR: f32 = 3.0;

/// Buckets of an octave: an error is at most 10 %.
const PER_OCTAVE: u32 = 4;
/// The first bucket is up to 256 µs.
const FIRST_OCTAVE: u32 = 8;
/// The last one begins at 58 s.
const BUCKETS: usize = 73;

/// A histogram of latencies.
#[derive(Debug, Clone)]
struct Times([f32; BUCKETS]);

/// How long a kind usually takes, in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usual {
    /// Average latency.
    pub(crate) mean_us: u32,
    /// The reference for slow calls.
    measure_us: u32,
    /// The 95th percentile.
    most_us: u32,
}

/// The latencies of one kind.
#[derive(Debug)]
struct Learned {
    usual: Option<Usual>,
    known: Times,
    /// Latencies not judged yet; during a slow spell, the whole spell.
    lately: Times,
    /// Counts of this period.
    answers: f32,
    slow: f32,
    began: Timestamp,
    /// When the slow spell began.
    slow_since: Option<Timestamp>,
    used: Timestamp,
    /// In a folder: the kind that was slow last, if none was quick since.
    slow_kind: Option<u64>,
}

/// One core's learned latencies for one backend.
#[derive(Debug, Default)]
pub(crate) struct Usuals(Vec<Option<Box<(u64, Learned)>>>);

/// The verdict on one answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Judged {
    /// The usual latency of such calls; `None`: not known.
    pub(crate) usual: Option<Usual>,
    /// It took much longer than that.
    pub(crate) slow: bool,
}

impl Usuals {
    /// How long this kind usually takes.
    pub(crate) fn of(&self, kind: &RequestClass) -> Option<Usual> {
        self.find(kind)?.usual
    }

    /// The same by the answers so far, however few.
    pub(crate) fn so_far(&self, kind: &RequestClass) -> Option<Usual> {
        let learned = self.find(kind)?;
        learned.usual.or_else(|| learned.lately.usual())
    }

    fn find(&self, kind: &RequestClass) -> Option<&Learned> {
        let key = kind.timed();
        let mut set = self.0.get(set(key)).into_iter().flatten().flatten();
        set.find(|known| known.0 == key).map(|known| &known.1)
    }

    /// Judges an answer and learns from it.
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
        // For rare kinds the folder's latency applies. One kind alone may be slow by nature, so
        // two must be slow.
        let folder = self.learned(kind.timed_with_neighbours(), at);
        let slow = folder.is_some_and(|folder| {
            let slow = folder.answered(took_us, at, factor).slow;
            let before = std::mem::replace(&mut folder.slow_kind, slow.then_some(kind.url));
            slow && before.is_some_and(|before| before != kind.url)
        });
        Judged { usual: None, slow }
    }

    /// A kind's latencies, or a new entry; `None`: no entry can be replaced.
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

/// The slots that may hold a kind.
fn set(key: u64) -> std::ops::Range<usize> {
    // The high bits are the well mixed ones.
    let first = (key >> 32) as usize % SETS * PLACES;
    first..first + PLACES
}

/// The least recently used entry among unlearned and unused ones.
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
    /// Time that most calls get by with: the larger of median and mean, and the width of a
    /// bucket.
    pub(crate) fn needed(&self) -> Duration {
        let usual = Duration::from_micros(self.measure_us.max(self.mean_us).into());
        usual + usual / PER_OCTAVE
    }

    /// Least latency of a slow call, at `factor` times the usual one.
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
            answers: 0.0,
            slow: 0.0,
            began: at,
            slow_since: None,
            used: at,
            slow_kind: None,
        }
    }

    fn answered(&mut self, took_us: u32, at: Timestamp, factor: f32) -> Judged {
        let over = match self.usual {
            None => self.answers >= KNOWN_FROM,
            Some(_) => self.answers > 0.0 && at.since(self.began) >= PERIOD,
        };
        if over {
            self.judge(at);
        }
        if self.answers == 0.0 {
            self.began = at;
        }
        let usual = self.usual;
        let slow = usual.is_some_and(|usual| took_us >= usual.slow_from_us(factor));
        self.used = at;
        self.answers += 1.0;
        self.slow += f32::from(u8::from(slow));
        self.lately.add(took_us);
        Judged { usual, slow }
    }

    /// Ends a period: merges it into the usual latencies or extends a slow spell.
    fn judge(&mut self, at: Timestamp) {
        let slow = self.slow > SLOW_SHARE * self.answers;
        match self.slow_since {
            None if slow => {
                self.slow_since = Some(self.began);
                self.lately = Times::default();
            }
            Some(since) if slow && at.since(since) < FOR_GOOD => {}
            Some(since) if slow => {
                // A spell weighs as much as one period, so that a recovery is soon learned.
                let periods = at.since(since).as_secs_f32() / PERIOD.as_secs_f32();
                self.known = std::mem::take(&mut self.lately);
                self.known.scale(1.0 / periods.max(1.0));
                self.slow_since = None;
                self.usual = self.known.usual();
            }
            // The spell is over somewhere in this period, so nothing is learned of it.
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
        (self.answers, self.slow) = (0.0, 0.0);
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
        let (few, half, most) = (below(0.05), below(0.5), below(0.95));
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
    // The two bits below the highest one.
    let part = (took_us >> (octave - 2)) & (PER_OCTAVE - 1);
    let bucket = (octave - FIRST_OCTAVE) * PER_OCTAVE + part + 1;
    (bucket as usize).min(BUCKETS - 1)
}

/// The start of a bucket, in microseconds.
fn start(bucket: usize) -> u32 {
    let Some(nth) = (bucket as u32).checked_sub(1) else {
        return 0;
    };
    let (octave, part) = (FIRST_OCTAVE + nth / PER_OCTAVE, nth % PER_OCTAVE);
    (PER_OCTAVE + part) << (octave - 2)
}

fn middle(bucket: usize) -> u32 {
    start(bucket).midpoint(start(bucket + 1))
}

#[cfg(test)]
mod tests;
