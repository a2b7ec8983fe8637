//! Outcomes counted in slots of time, which add up over agents and replicas.
//!
//! A window is sparse and exact. Unlike a decaying average, it gives the same integers for sums
//! of agents, for differences without one witness, and for a replay of the same traffic.

mod reach;

use std::{collections::VecDeque, ops::AddAssign, time::Duration};

pub use self::reach::{LONGEST_REACH, reach};
use crate::time::Timestamp;

/// Counts of outcomes. They saturate instead of wrapping.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Completed requests of every class except `ClientGone`.
    pub requests: u64,
    /// Of those, failures.
    pub failures: u64,
    /// Of those, overloads.
    pub overloads: u64,
    /// Of those, slow calls, whatever their class.
    pub slow: u64,
}

impl Counts {
    fn zip(self, rhs: Self, f: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            requests: f(self.requests, rhs.requests),
            failures: f(self.failures, rhs.failures),
            overloads: f(self.overloads, rhs.overloads),
            slow: f(self.slow, rhs.slow),
        }
    }

    /// The difference to `rhs`, zero where that has more.
    pub fn saturating_sub(self, rhs: Self) -> Self {
        self.zip(rhs, u64::saturating_sub)
    }
}

impl AddAssign for Counts {
    fn add_assign(&mut self, rhs: Self) {
        *self = self.zip(rhs, u64::saturating_add);
    }
}

/// Outcomes, and requests known to be slow before they end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Seen {
    /// Requests that have ended.
    pub counts: Counts,
    /// Requests that are overdue: slow calls that have not ended.
    pub overdue: u64,
    /// Of those that ended, the ones that were overdue before.
    pub late: u64,
}

impl From<Counts> for Seen {
    fn from(counts: Counts) -> Self {
        Self {
            counts,
            ..Self::default()
        }
    }
}

impl Seen {
    /// The counts for slow calls: each request once, from when it is known to be slow.
    pub fn as_slow(self) -> Counts {
        let once = |ended: u64| {
            let others = ended.saturating_sub(self.late);
            others.saturating_add(self.overdue)
        };
        Counts {
            requests: once(self.counts.requests),
            slow: once(self.counts.slow),
            ..self.counts
        }
    }

    fn zip(self, rhs: Self, f: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            counts: self.counts.zip(rhs.counts, &f),
            overdue: f(self.overdue, rhs.overdue),
            late: f(self.late, rhs.late),
        }
    }
}

impl AddAssign for Seen {
    fn add_assign(&mut self, rhs: Self) {
        *self = self.zip(rhs, u64::saturating_add);
    }
}

/// Width of a slot of the last second. With 100 ms slots the successes of the
/// last calm moment dilute the first failures, and deciding takes several times
/// as many failed requests.
pub const SLOT: Duration = Duration::from_millis(20);

/// Slots older than this are merged: an onset that old needs no fine resolution.
pub const FINE: Duration = Duration::from_secs(1);

/// Slots in one merged slot of 100 ms.
const MERGED: u64 = 5;

const SLOT_MS: u64 = SLOT.as_millis() as u64;

/// A sparse ring of slots, oldest first, indexed by time / [`SLOT`]. Slots older
/// than a second are merged into ones of 100 ms, under the index of the first.
/// Its owner bounds it by [`Window::compact`]: 50 fine slots and ten a second
/// for the rest.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Window {
    slots: VecDeque<Slot>,
}

/// One slot in little memory: a control plane keeps many for each agent and backend. Counts
/// above `u32::MAX` are cut to that.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Slot {
    index: u64,
    requests: u32,
    failures: u32,
    overloads: u32,
    slow: u32,
    overdue: u32,
    late: u32,
}

impl Slot {
    fn new(index: u64, seen: Seen) -> Self {
        let short = |count| u32::try_from(count).unwrap_or(u32::MAX);
        Self {
            index,
            requests: short(seen.counts.requests),
            failures: short(seen.counts.failures),
            overloads: short(seen.counts.overloads),
            slow: short(seen.counts.slow),
            overdue: short(seen.overdue),
            late: short(seen.late),
        }
    }

    fn seen(self) -> Seen {
        Seen {
            counts: Counts {
                requests: self.requests.into(),
                failures: self.failures.into(),
                overloads: self.overloads.into(),
                slow: self.slow.into(),
            },
            overdue: self.overdue.into(),
            late: self.late.into(),
        }
    }

    fn add(&mut self, other: Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.failures = self.failures.saturating_add(other.failures);
        self.overloads = self.overloads.saturating_add(other.overloads);
        self.slow = self.slow.saturating_add(other.slow);
        self.overdue = self.overdue.saturating_add(other.overdue);
        self.late = self.late.saturating_add(other.late);
    }
}

/// Slots that [`Window::add`] tries one by one.
const NEAR_END: usize = 12;

/// The widest sum with a place for each slot: a minute's.
const DENSE: u64 = 3_000;

impl Window {
    /// The sum of many windows.
    pub fn sum<'a>(windows: impl Iterator<Item = &'a Self> + Clone) -> Self {
        let ends = windows.clone().filter_map(|window| {
            let (first, last) = (window.slots.front()?, window.slots.back()?);
            Some((first.index, last.index))
        });
        let (first, last) = ends.fold((u64::MAX, 0), |(first, last), (from, to)| {
            (first.min(from), last.max(to))
        });
        if first > last {
            return Self::default();
        }
        if last - first >= DENSE {
            let mut sum = Self::default();
            windows.for_each(|window| sum.merge(window));
            return sum;
        }
        let empty = |offset| Slot::new(first + offset, Seen::default());
        let mut all: Vec<_> = (0..=last - first).map(empty).collect();
        for slot in windows.flat_map(|window| &window.slots) {
            all[(slot.index - first) as usize].add(*slot);
        }
        all.retain(|slot| slot.seen() != Seen::default());
        Self { slots: all.into() }
    }

    /// Adds outcomes of the slot that holds `at`; any order.
    pub fn record(&mut self, at: Timestamp, counts: Counts) {
        self.add(at, counts.into());
    }

    /// Adds what was seen in the slot that holds `at`; any order.
    pub fn add(&mut self, at: Timestamp, seen: Seen) {
        if seen == Seen::default() {
            return;
        }
        let slot = Slot::new(at.as_millis() / SLOT_MS, seen);
        // Most belong near the end, where a search from there touches least memory.
        let is_older = |known: &Slot| known.index < slot.index;
        let place = match self.slots.iter().rev().take(NEAR_END).position(is_older) {
            Some(newer) => self.slots.len() - newer,
            None => self.slots.partition_point(is_older),
        };
        match self.slots.get_mut(place) {
            Some(known) if known.index == slot.index => known.add(slot),
            _ => {
                if self.slots.capacity() == 0 {
                    // Most have one: a control plane keeps many for each agent and backend.
                    self.slots.reserve_exact(1);
                }
                self.slots.insert(place, slot);
            }
        }
    }

    /// Adds another window, slot by slot.
    pub fn merge(&mut self, other: &Self) {
        if self.is_empty() {
            self.slots.clone_from(&other.slots);
            return;
        }
        let mut mine = std::mem::take(&mut self.slots).into_iter().peekable();
        let mut theirs = other.slots.iter().copied().peekable();
        self.slots.reserve(mine.len().max(theirs.len()));
        loop {
            let next = match (mine.peek(), theirs.peek()) {
                (Some(a), Some(b)) if a.index == b.index => {
                    let mut sum = *a;
                    sum.add(*b);
                    mine.next();
                    theirs.next();
                    Some(sum)
                }
                (Some(a), Some(b)) if a.index > b.index => theirs.next(),
                (Some(_), _) => mine.next(),
                (None, _) => theirs.next(),
            };
            match next {
                Some(slot) => self.slots.push_back(slot),
                None => return,
            }
        }
    }

    /// Forgets slots that ended before `now - keep`, and merges those older
    /// than a second. Slots further ahead than `keep`, which only a clock that
    /// jumped back leaves, are forgotten as well.
    pub fn compact(&mut self, now: Timestamp, keep: Duration) {
        if self.is_empty() {
            return;
        }
        let end = |index: u64| (index / MERGED + 1) * MERGED * SLOT_MS;
        let ahead = (now + keep).as_millis() / SLOT_MS;
        while self.slots.back().is_some_and(|slot| slot.index > ahead) {
            self.slots.pop_back();
        }
        let (expired, merging) = ((now - keep).as_millis(), (now - FINE).as_millis());
        let ended_by = |at: u64| move |slot: &Slot| end(slot.index) <= at;
        let gone = self.slots.partition_point(ended_by(expired.min(merging)));
        self.slots.drain(..gone);
        let old = self.slots.partition_point(ended_by(merging));
        // Earlier calls have merged most of them.
        let is_merged = |slot: &&Slot| slot.index.is_multiple_of(MERGED);
        let merged = self.slots.range(..old).take_while(is_merged).count();
        let mut kept = merged;
        for read in merged..old {
            let mut slot = self.slots[read];
            slot.index = slot.index / MERGED * MERGED;
            if kept > 0 && self.slots[kept - 1].index == slot.index {
                self.slots[kept - 1].add(slot);
            } else {
                self.slots[kept] = slot;
                kept += 1;
            }
        }
        self.slots.drain(kept..old);
    }

    /// Slots with traffic, oldest first: (index, counts).
    pub fn slots(
        &self,
    ) -> impl DoubleEndedIterator<Item = (u64, Counts)> + ExactSizeIterator + Clone + '_ {
        self.seen().map(|(index, seen)| (index, seen.counts))
    }

    /// The same with what was overdue.
    pub fn seen(
        &self,
    ) -> impl DoubleEndedIterator<Item = (u64, Seen)> + ExactSizeIterator + Clone + '_ {
        self.slots.iter().map(|slot| (slot.index, slot.seen()))
    }

    /// Slots without those of `part`, newest first. `part` must be one of the
    /// windows this one is the sum of.
    pub(crate) fn newest_first_without<'a>(
        &'a self,
        part: Option<&'a Self>,
    ) -> impl Iterator<Item = (u64, Seen)> + Clone + 'a {
        let mut part = part.into_iter().flat_map(|w| w.seen().rev()).peekable();
        self.seen().rev().map(move |(index, mut seen)| {
            while part.next_if(|(i, _)| *i > index).is_some() {}
            if let Some((_, left_out)) = part.next_if(|(i, _)| *i == index) {
                seen = seen.zip(left_out, u64::saturating_sub);
            }
            (index, seen)
        })
    }

    /// Of each slot, no more than `whole` has in it.
    #[must_use]
    pub fn within(&self, whole: &Self) -> Self {
        let mut theirs = whole.seen().peekable();
        let mut slots = VecDeque::with_capacity(self.slots.len());
        for (index, seen) in self.seen() {
            while theirs.next_if(|(i, _)| *i < index).is_some() {}
            if let Some((_, most)) = theirs.next_if(|(i, _)| *i == index) {
                slots.push_back(Slot::new(index, seen.zip(most, u64::min)));
            }
        }
        Self { slots }
    }

    /// The sum without `part`, which must be one of the windows in it.
    pub fn without(&self, part: &Self) -> Self {
        let mut slots: VecDeque<_> = self
            .newest_first_without(Some(part))
            .filter(|(_, seen)| *seen != Seen::default())
            .map(|(index, seen)| Slot::new(index, seen))
            .collect();
        slots.make_contiguous().reverse();
        Self { slots }
    }

    /// Sum over slots that start at or after `since`.
    pub fn total_since(&self, since: Timestamp) -> Counts {
        self.seen_since(since).counts
    }

    /// The same with what was overdue.
    pub fn seen_since(&self, since: Timestamp) -> Seen {
        let first = first_slot(since);
        let from = self.slots.partition_point(|slot| slot.index < first);
        // A slot's counts have 32 bits, so these sums need not saturate.
        let add = |total: Seen, slot: &Slot| total.zip(slot.seen(), u64::wrapping_add);
        self.slots.range(from..).fold(Seen::default(), add)
    }

    /// Whether any outcome was bad.
    pub fn has_trouble(&self) -> bool {
        let bad = |slot: &Slot| slot.failures | slot.overloads | slot.slow | slot.overdue;
        self.slots.iter().any(|slot| bad(slot) > 0)
    }

    /// The index of the oldest slot of which `is` holds.
    pub(crate) fn oldest_slot(&self, is: impl Fn(Seen) -> bool) -> Option<u64> {
        let found = self.slots.iter().find(|slot| is(slot.seen()));
        found.map(|slot| slot.index)
    }

    /// No traffic at all.
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }
}

/// The first slot that starts at or after `since`.
pub(crate) const fn first_slot(since: Timestamp) -> u64 {
    since.as_millis().div_ceil(SLOT_MS)
}

/// When a slot starts.
pub const fn slot_start(index: u64) -> Timestamp {
    Timestamp::from_millis(index.saturating_mul(SLOT_MS))
}
