//! One service's split to one target, shared by all cores: whether it is rolled back, and how both versions do.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use breaker_core::ids::ServiceName;

/// By service and target.
pub type SplitStates = BTreeMap<(ServiceName, ServiceName), Arc<SplitState>>;

#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum Version {
    /// The route's own service.
    Own,
    Target,
}

#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum Count {
    Request,
    Failed,
    Slow,
}

/// By [`Version`], then by [`Count`].
pub(crate) type SplitCounts = [[u64; 3]; 2];

#[derive(Debug)]
pub struct SplitState {
    rolled_back: AtomicBool,
    /// The target's latest answer since it was resumed was a failure.
    fails: AtomicBool,
    cores: Box<[OfCore]>,
}

/// Has its own cache lines, as only one core writes it.
#[derive(Debug, Default)]
#[repr(align(128))]
struct OfCore([[AtomicU64; 3]; 2]);

impl SplitState {
    pub(crate) fn new(cores: usize) -> Self {
        Self {
            rolled_back: AtomicBool::new(false),
            fails: AtomicBool::new(false),
            cores: (0..cores).map(|_| OfCore::default()).collect(),
        }
    }

    pub fn is_rolled_back(&self) -> bool {
        self.rolled_back.load(Relaxed)
    }

    /// Returns whether that is a change.
    pub(crate) fn set_rolled_back(&self, rolled_back: bool) -> bool {
        let has_changed = self.rolled_back.swap(rolled_back, Relaxed) != rolled_back;
        if has_changed {
            self.set_fails(false);
        }
        has_changed
    }

    pub fn fails(&self) -> bool {
        self.fails.load(Relaxed)
    }

    /// Writes only a change, as all cores read it.
    pub fn set_fails(&self, fails: bool) {
        if self.fails() != fails {
            self.fails.store(fails, Relaxed);
        }
    }

    pub fn count(&self, core: usize, version: Version, count: Count) {
        let counter = &self.cores[core].0[version as usize][count as usize];
        counter.store(counter.load(Relaxed) + 1, Relaxed);
    }

    /// Counts since the start.
    pub fn counts(&self) -> SplitCounts {
        let sum = |version: usize, count: usize| {
            self.cores
                .iter()
                .map(|core| core.0[version][count].load(Relaxed))
                .sum()
        };
        [0, 1].map(|version| [0, 1, 2].map(|count| sum(version, count)))
    }
}
