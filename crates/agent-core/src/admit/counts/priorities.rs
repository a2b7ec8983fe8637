//! Counts what a service's clients got, by the priority of their requests.

use std::sync::{
    OnceLock,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use fleet_rules::Priority;

use super::recorder::Tally;

/// The outcomes that are counted by priority, with their names in metrics.
pub const FATES: [(&str, Tally); 4] = [
    ("succeeded", Tally::Success),
    ("failed", Tally::Failed),
    ("refused", Tally::Refused),
    ("abandoned", Tally::Abandoned),
];

/// One value for each of [`FATES`] and each priority.
pub type ByFate<T> = [[T; Priority::ALL.len()]; FATES.len()];

/// One core's counters, which are allocated on first use.
#[derive(Debug, Default)]
pub(crate) struct PriorityCounts(OnceLock<Box<ByFate<AtomicU64>>>);

impl PriorityCounts {
    #[inline]
    pub(crate) fn count(&self, fate: Tally, priority: Priority) {
        if let Some(at) = FATES.iter().position(|(_, tally)| *tally == fate) {
            self.0.get_or_init(Box::default)[at][priority as usize].fetch_add(1, Relaxed);
        }
    }

    pub(crate) fn add_to(&self, sums: &mut ByFate<u64>) {
        let counts = self.0.get().into_iter().flat_map(|all| all.as_flattened());
        for (sum, count) in sums.as_flattened_mut().iter_mut().zip(counts) {
            *sum += count.load(Relaxed);
        }
    }
}
