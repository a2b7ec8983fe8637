//! Learns which kinds of response body normally end quickly.
//!
//! A stalled page and an idle long poll look alike: both send a little and then nothing. But a page
//! normally ends at once, and a long poll continues after its pauses.
//!
//! All cores share one table per backend, without a lock. An update that is lost in a race only
//! delays learning, and an entry is written only when it changes.

use std::sync::{
    OnceLock,
    atomic::{AtomicU64, Ordering::Relaxed},
};

/// The size of the table, which works like a set-associative cache and takes 4 KiB.
const SETS: usize = 128;
const ENTRIES: usize = 4;

/// A kind gains a point for each body that ends quickly, and counts as quick from `QUICK_FROM`.
const QUICK_FROM: i8 = 3;
const MAX_POINTS: i8 = 64;

/// The points that a stall costs, so that a kind which only goes silent is soon taken for a
/// subscription.
const STALL_COSTS: i8 = 2;

/// The points of a kind after a body that took long. Many quick bodies must follow, because a URL
/// may serve both pages and streams.
const AFTER_LONG: i8 = -32;

/// The bits of an entry that hold its points. The others hold the hash of its kind.
const POINTS: u64 = 0xff;

/// What one backend's response bodies have shown, by the hash of their kind. The table is allocated
/// on first use.
#[derive(Debug, Default)]
pub struct Bodies(OnceLock<Box<[[AtomicU64; ENTRIES]]>>);

impl Bodies {
    /// Returns whether bodies of this kind normally end quickly, or `None` if that is unknown.
    pub fn are_quick(&self, kind: u64) -> Option<bool> {
        let points = points(self.find(kind)?);
        (!(0..QUICK_FROM).contains(&points)).then_some(points > 0)
    }

    /// Records that a body ended quickly. A new kind gets an entry only if `adds`.
    pub fn ended_quickly(&self, kind: u64, adds: bool) {
        self.update(kind, adds, |points| MAX_POINTS.min(points + 1));
    }

    /// Records that the backend was still sending a body after a long time.
    pub fn took_long(&self, kind: u64) {
        self.update(kind, true, |_| AFTER_LONG);
    }

    /// Records that a body was cut off while it was silent.
    pub fn stalled(&self, kind: u64) {
        self.update(kind, false, |points| {
            (points - STALL_COSTS).max(points.min(0))
        });
    }

    fn update(&self, kind: u64, adds: bool, change: impl FnOnce(i8) -> i8) {
        let entry = |points: i8| kind & !POINTS | u64::from(points.cast_unsigned());
        if let Some(cell) = self.find(kind) {
            let changed = entry(change(points(cell)));
            if changed != cell.load(Relaxed) {
                cell.store(changed, Relaxed);
            }
        } else if adds {
            self.0
                .get_or_init(|| (0..SETS).map(|_| Default::default()).collect());
            let cells = self.set(kind).iter();
            if let Some(cell) = cells.min_by_key(|cell| points(cell).abs()) {
                cell.store(entry(change(0)), Relaxed);
            }
        }
    }

    fn set(&self, kind: u64) -> &[AtomicU64] {
        let sets = self.0.get();
        sets.map_or(&[], |sets| &sets[(kind >> 32) as usize % SETS])
    }

    fn find(&self, kind: u64) -> Option<&AtomicU64> {
        let mut cells = self.set(kind).iter();
        cells.find(|cell| (cell.load(Relaxed) ^ kind) & !POINTS == 0)
    }
}

fn points(cell: &AtomicU64) -> i8 {
    cell.load(Relaxed) as i8
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIND: u64 = 7 << 32;

    #[test]
    fn a_kind_is_quick_until_it_takes_long_or_only_stalls() {
        let bodies = Bodies::default();
        let end = |count| (0..count).for_each(|_| bodies.ended_quickly(KIND, true));
        end(QUICK_FROM - 1);
        assert_eq!(bodies.are_quick(KIND), None);
        end(100);
        (8..10_000).for_each(|rare| bodies.ended_quickly(rare << 32, true));
        bodies.stalled(KIND);
        assert_eq!(bodies.are_quick(KIND), Some(true));
        (0..100).for_each(|_| bodies.stalled(KIND));
        assert_eq!(bodies.are_quick(KIND), None);
        end(100);
        bodies.took_long(KIND);
        end(20);
        assert_eq!(bodies.are_quick(KIND), Some(false));
        end(20);
        assert_eq!(bodies.are_quick(KIND), Some(true));
    }
}
