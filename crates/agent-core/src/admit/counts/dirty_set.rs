//! Tracks which backends have had requests since the background task last checked, so that the task
//! can skip idle ones. Each backend has one bit, which its requests set.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

/// The number of backends per `u64` word in the bit set of recently used backends.
const TOGETHER: usize = 64;

/// The set of backends that have recently had requests, stored as one bit per backend and indexed
/// by the backend's number.
#[derive(Debug, Clone, Default)]
pub(crate) struct DirtySet(Vec<Arc<AtomicU64>>);

/// A handle to one backend's bit in the set of recently used backends.
#[derive(Debug, Clone, Default)]
pub struct Mark {
    word: Arc<AtomicU64>,
    bit: u64,
}

impl DirtySet {
    /// Returns a handle with which requests flag backend number `at` as recently used. Grows the
    /// bit set if necessary.
    pub(crate) fn mark(&mut self, at: usize) -> Mark {
        if self.0.len() <= at / TOGETHER {
            self.0.resize_with(at / TOGETHER + 1, Arc::default);
        }
        Mark {
            word: self.0[at / TOGETHER].clone(),
            bit: 1 << (at % TOGETHER),
        }
    }

    /// Returns the numbers of the backends that have had requests, and clears their bits. A backend
    /// whose bit is set concurrently may be missed until its next request.
    pub(crate) fn take(&self) -> impl Iterator<Item = usize> + '_ {
        let words = self.0.iter().enumerate();
        let set = words.filter(|(_, word)| word.load(Relaxed) != 0);
        set.flat_map(|(at, word)| {
            let bits = word.swap(0, Relaxed);
            let is_set = move |bit: &usize| bits & (1 << bit) != 0;
            (0..TOGETHER)
                .filter(is_set)
                .map(move |bit| at * TOGETHER + bit)
        })
    }
}

impl Mark {
    /// Marks the backend as having had a request.
    pub(crate) fn set(&self) {
        // The bit is usually set already. Checking first avoids a write, which would invalidate the
        // cache line on all other cores.
        if self.word.load(Relaxed) & self.bit == 0 {
            self.word.fetch_or(self.bit, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_backend_with_requests_is_taken_once() {
        let mut dirty_set = DirtySet::default();
        let marks: Vec<_> = (0..200).map(|at| dirty_set.mark(at)).collect();
        for at in [3, 64, 65, 199, 64] {
            marks[at].set();
        }
        assert_eq!(dirty_set.take().collect::<Vec<_>>(), [3, 64, 65, 199]);
        assert_eq!(dirty_set.take().count(), 0);
        marks[3].set();
        assert_eq!(dirty_set.take().collect::<Vec<_>>(), [3]);
    }
}
