//! Counts request outcomes in time slots that can be summed across agents and replicas.
//!
//! A window is a series of such slots, and stores only the slots that have traffic. Unlike a
//! decaying average, it yields exact integers when agents are summed, when one agent is subtracted,
//! and when the same traffic is replayed.

mod reach;

use std::{collections::VecDeque, ops::AddAssign, time::Duration};

pub use self::reach::{LONGEST_REACH, reach};
use crate::time::Timestamp;

/// Counts of request outcomes. Arithmetic on the counts saturates instead of wrapping.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// The number of completed requests, excluding those whose clients disconnected first
    /// (`ClientGone`).
    pub requests: u64,
    /// The number of `requests` that failed.
    pub failures: u64,
    /// The number of `requests` that got an overload response.
    pub overloads: u64,
    /// The number of `requests` that were slow, regardless of their outcome.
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

    /// Subtracts `rhs` from each count, stopping at zero.
    pub fn saturating_sub(self, rhs: Self) -> Self {
        self.zip(rhs, u64::saturating_sub)
    }
}

impl AddAssign for Counts {
    fn add_assign(&mut self, rhs: Self) {
        *self = self.zip(rhs, u64::saturating_add);
    }
}

/// Counts of completed requests, and of requests that are known to be slow before they complete.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Seen {
    /// The outcomes of completed requests.
    pub counts: Counts,
    /// The number of overdue requests: slow calls that have not completed yet.
    pub overdue: u64,
    /// The number of completed requests that had already been counted as slow (`overdue`) while
    /// still pending. This number is needed to avoid counting those requests twice.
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
    /// Returns the counts from which the slow-call rate is computed. Each slow request is counted
    /// once, at the time it became known to be slow, even if it had not completed by then.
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

/// The length of the time slots in which the last second's outcomes are counted. Slots are short so
/// that a fault's first failures are not mixed with the successes just before it. With 100 ms
/// slots, several times as many requests would fail before the breaker opens.
pub const SLOT: Duration = Duration::from_millis(20);

/// Request outcomes older than this are merged from 20 ms time slots into 100 ms slots, because a
/// fault that began that long ago does not need fine resolution.
pub const FINE: Duration = Duration::from_secs(1);

/// The number of fine time slots that are merged into one 100 ms slot.
const MERGED: u64 = 5;

const SLOT_MS: u64 = SLOT.as_millis() as u64;

/// A sparse series of request outcomes in time slots, oldest first. A slot's index is its time
/// divided by [`SLOT`].
///
/// The calling code must call [`Window::compact`] to bound the size. That keeps 50 short slots for
/// the last second, and merges older ones into 100 ms slots, each under the index of its first
/// short slot.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Window {
    slots: VecDeque<Slot>,
}

/// A compact representation of one time slot, because a control plane keeps many for each agent and
/// backend. Counts saturate at `u32::MAX`.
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

/// The number of newest slots that [`Window::add`] searches linearly before it uses a binary
/// search.
const NEAR_END: usize = 12;

/// The longest span of time slots (one minute) for which request outcomes are summed in an array
/// with one entry per slot. For a longer span, the windows of outcomes are merged one by one
/// instead.
const DENSE: u64 = 3_000;

impl Window {
    /// Adds up the request outcomes of many windows, time slot by time slot.
    pub fn sum<'a>(windows: impl Iterator<Item = &'a Self> + Clone) -> Self {
        let ends = windows.clone().filter_map(|window| {
            let first = window.slots.front()?;
            let last = window.slots.back()?;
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
        // An agent's local breaker sums a single window many times a second, which needs no array.
        if windows.clone().nth(1).is_none() {
            let mut only = windows.last().cloned().unwrap_or_default();
            only.slots.retain(|slot| slot.seen() != Seen::default());
            return only;
        }
        let empty = |offset| Slot::new(first + offset, Seen::default());
        let mut all: Vec<_> = (0..=last - first).map(empty).collect();
        for slot in windows.flat_map(|window| &window.slots) {
            all[(slot.index - first) as usize].add(*slot);
        }
        all.retain(|slot| slot.seen() != Seen::default());
        Self { slots: all.into() }
    }

    /// Adds outcomes to the time slot that contains `at`. Calls need not be in time order.
    pub fn record(&mut self, at: Timestamp, counts: Counts) {
        self.add(at, counts.into());
    }

    /// Adds outcomes and overdue requests to the time slot that contains `at`. Calls need not be in
    /// time order.
    pub fn add(&mut self, at: Timestamp, seen: Seen) {
        if seen == Seen::default() {
            return;
        }
        let slot = Slot::new(at.as_millis() / SLOT_MS, seen);
        // Look for the time slot among the newest slots first, because most outcomes are recent and
        // this search touches the least memory.
        let is_older = |known: &Slot| known.index < slot.index;
        let index = match self.slots.iter().rev().take(NEAR_END).position(is_older) {
            Some(newer) => self.slots.len() - newer,
            None => self.slots.partition_point(is_older),
        };
        match self.slots.get_mut(index) {
            Some(known) if known.index == slot.index => known.add(slot),
            _ => {
                if self.slots.capacity() == 0 {
                    // Allocate only one slot at first. Most windows never need more, and a control
                    // plane keeps many for each agent and backend.
                    self.slots.reserve_exact(1);
                }
                self.slots.insert(index, slot);
            }
        }
    }

    /// Adds the request outcomes of `other` to this window, time slot by time slot.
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

    /// Bounds the window's size by dropping time slots that ended before `now - keep`, and merging
    /// slots older than a second into 100 ms slots. Also drops slots more than `keep` in the
    /// future, which exist only after the clock has jumped back.
    pub fn compact(&mut self, now: Timestamp, keep: Duration) {
        if self.is_empty() {
            return;
        }
        let end = |index: u64| (index / MERGED + 1) * MERGED * SLOT_MS;
        let ahead = (now + keep).as_millis() / SLOT_MS;
        while self.slots.back().is_some_and(|slot| slot.index > ahead) {
            self.slots.pop_back();
        }
        let expired = (now - keep).as_millis();
        let merging = (now - FINE).as_millis();
        let ended_by = |at: u64| move |slot: &Slot| end(slot.index) <= at;
        let gone = self.slots.partition_point(ended_by(expired.min(merging)));
        self.slots.drain(..gone);
        let old = self.slots.partition_point(ended_by(merging));
        // Skip the old time slots that earlier calls have already merged into 100 ms slots.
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

    /// Returns (index, counts) for each slot with traffic, oldest first.
    pub fn slots(
        &self,
    ) -> impl DoubleEndedIterator<Item = (u64, Counts)> + ExactSizeIterator + Clone + '_ {
        self.seen().map(|(index, seen)| (index, seen.counts))
    }

    /// Returns the index and counts of each time slot with traffic, oldest first. The counts
    /// include requests that were already slow while still pending.
    pub fn seen(
        &self,
    ) -> impl DoubleEndedIterator<Item = (u64, Seen)> + ExactSizeIterator + Clone + '_ {
        self.slots.iter().map(|slot| (slot.index, slot.seen()))
    }

    /// Returns this window's time slots, newest first, with the request outcomes of `part`
    /// subtracted. `part` must be one of the windows that were summed into this one, such as a
    /// single agent's.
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

    /// Returns a copy of these request outcomes in which no count exceeds the count for the same
    /// time slot in `whole`.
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

    /// Returns these request outcomes minus those of `part`, time slot by time slot. `part` must be
    /// one of the windows that were summed into this one, such as a single agent's.
    pub fn without(&self, part: &Self) -> Self {
        let mut slots: VecDeque<_> = self
            .newest_first_without(Some(part))
            .filter(|(_, seen)| *seen != Seen::default())
            .map(|(index, seen)| Slot::new(index, seen))
            .collect();
        slots.make_contiguous().reverse();
        Self { slots }
    }

    /// Counts all failures as overload responses instead.
    pub(crate) fn count_failures_as_overloads(&mut self) {
        for slot in &mut self.slots {
            slot.overloads = slot
                .overloads
                .saturating_add(std::mem::take(&mut slot.failures));
        }
    }

    /// Sums the outcomes in the slots that start at or after `since`.
    pub fn total_since(&self, since: Timestamp) -> Counts {
        self.seen_since(since).counts
    }

    /// Sums the outcomes and overdue requests in the slots that start at or after `since`.
    pub fn seen_since(&self, since: Timestamp) -> Seen {
        let first = first_slot(since);
        let from = self.slots.partition_point(|slot| slot.index < first);
        // Wrapping addition is safe here, because sums of the slots' 32-bit counts cannot overflow
        // 64 bits.
        let add = |total: Seen, slot: &Slot| total.zip(slot.seen(), u64::wrapping_add);
        self.slots.range(from..).fold(Seen::default(), add)
    }

    /// Returns whether any request failed, got an overload response or was slow.
    pub fn has_trouble(&self) -> bool {
        let bad = |slot: &Slot| slot.failures | slot.overloads | slot.slow | slot.overdue;
        self.slots.iter().any(|slot| bad(slot) > 0)
    }

    /// Returns the latest time at which a request turned out to be slow.
    pub(crate) fn last_slow(&self) -> Option<Timestamp> {
        let (index, _) = self.seen().rfind(|(_, seen)| seen.as_slow().slow > 0)?;
        Some(slot_start(index))
    }

    /// Returns the time of the latest request that neither failed nor got an overload response.
    pub fn last_served(&self) -> Option<Timestamp> {
        let has_served =
            |slot: &&Slot| slot.requests > slot.failures.saturating_add(slot.overloads);
        let found = self.slots.iter().rfind(has_served);
        found.map(|slot| slot_start(slot.index))
    }

    /// Returns the index of the oldest slot that satisfies the predicate `is`.
    pub(crate) fn oldest_slot(&self, is: impl Fn(Seen) -> bool) -> Option<u64> {
        let found = self.slots.iter().find(|slot| is(slot.seen()));
        found.map(|slot| slot.index)
    }

    /// Returns whether the window contains no traffic.
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }
}

/// Returns the index of the first time slot that starts at or after `since`.
pub(crate) const fn first_slot(since: Timestamp) -> u64 {
    since.as_millis().div_ceil(SLOT_MS)
}

/// Returns the start time of the slot with this index.
pub const fn slot_start(index: u64) -> Timestamp {
    Timestamp::from_millis(index.saturating_mul(SLOT_MS))
}
