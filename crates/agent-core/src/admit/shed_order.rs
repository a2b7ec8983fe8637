//! Gives each request that has no load-shedding key a number in `[0, 1)`, which decides whether the
//! request is shed. The numbers come from an evenly spread (low-discrepancy) sequence instead of a
//! random generator, so that the admitted share is accurate even over few requests.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use fleet_rules::Priority;

use crate::dice::unit;

/// The step of the evenly spread number sequence: 2⁶⁴ divided by the golden ratio. Its multiples
/// spread more evenly than those of any other number (Knuth, TAOCP 3, 6.4, theorem S).
const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;

/// Generates evenly spread numbers in `[0, 1)`, which are used to select an accurate share of
/// requests. For example, of any 100 consecutive numbers, 30 are below 0.3, give or take two or
/// three. Only one core advances the sequence.
#[derive(Debug)]
pub struct ShedPositions(AtomicU64);

impl Default for ShedPositions {
    /// Starts the number sequence at a random point. With a fixed start, agents that get only one
    /// request each would all admit their request or all shed it.
    fn default() -> Self {
        Self(AtomicU64::new(fastrand::u64(..)))
    }
}

impl ShedPositions {
    pub fn next(&self) -> f64 {
        let next = self.0.load(Relaxed).wrapping_add(GOLDEN);
        self.0.store(next, Relaxed);
        unit(next)
    }
}

/// One evenly spread number sequence per request priority. The numbers decide which requests are
/// shed, and separate sequences keep the shed share accurate within each priority.
#[derive(Debug, Default)]
pub(crate) struct ByPriority([ShedPositions; 4]);

impl ByPriority {
    pub(crate) fn next(&self, priority: Priority) -> f64 {
        self.0[priority as usize].next()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_requests_in_a_row_split_by_their_share(
            start in any::<u64>(), share in 0.0..1.0f64, count in 1..5000usize,
        ) {
            let positions = ShedPositions(AtomicU64::new(start));
            let below = (0..count).filter(|_| positions.next() < share).count();
            let off = below as f64 - share * count as f64;
            prop_assert!(off.abs() < 4.0, "{below} of {count} at {share}");
        }
    }
}
