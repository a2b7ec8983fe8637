//! Tracks which backends have had requests since the background task last checked, so that the task
//! can skip idle ones. Each backend has one bit that every request sets, and one that only urgent
//! news sets, such as a failure.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

/// The number of backends per `u64` word in the bit set of recently used backends.
const TOGETHER: usize = 64;

/// The set of backends that have recently had requests, indexed by the backend's number.
#[derive(Debug, Clone, Default)]
pub(crate) struct DirtySet(Vec<Arc<Words>>);

#[derive(Debug, Default)]
struct Words {
    used: AtomicU64,
    urgent: AtomicU64,
}

/// A handle to one backend's bits in the set of recently used backends.
#[derive(Debug, Clone, Default)]
pub struct Mark {
    words: Arc<Words>,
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
            words: self.0[at / TOGETHER].clone(),
            bit: 1 << (at % TOGETHER),
        }
    }

    /// Returns the number of each backend that has had requests and whether its news is urgent, and
    /// clears the bits. A backend whose bit is set concurrently may be missed until its next request.
    pub(crate) fn take(&self) -> impl Iterator<Item = (usize, bool)> + '_ {
        let take = |word: &AtomicU64| match word.load(Relaxed) {
            0 => 0,
            _ => word.swap(0, Relaxed),
        };
        self.0.iter().enumerate().flat_map(move |(at, words)| {
            let urgent = take(&words.urgent);
            let bits = urgent | take(&words.used);
            (0..TOGETHER - bits.leading_zeros() as usize)
                .filter(move |bit| bits & (1 << bit) != 0)
                .map(move |bit| (at * TOGETHER + bit, urgent & (1 << bit) != 0))
        })
    }
}

impl Mark {
    /// Marks the backend as having had a request.
    pub(crate) fn set(&self) {
        self.set_in(&self.words.used);
    }

    /// Marks the backend as having news that must not wait for its turn.
    pub(crate) fn urge(&self) {
        self.set_in(&self.words.urgent);
    }

    fn set_in(&self, word: &AtomicU64) {
        // The bit is usually set already. Checking first avoids a write, which would invalidate the
        // cache line on all other cores.
        if word.load(Relaxed) & self.bit == 0 {
            word.fetch_or(self.bit, Relaxed);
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
        for at in [3, 64, 65, 127, 64] {
            marks[at].set();
        }
        marks[65].urge();
        marks[199].urge();
        assert_eq!(
            dirty_set.take().collect::<Vec<_>>(),
            [
                (3, false),
                (64, false),
                (65, true),
                (127, false),
                (199, true)
            ]
        );
        assert_eq!(dirty_set.take().count(), 0);
        marks[3].set();
        assert_eq!(dirty_set.take().collect::<Vec<_>>(), [(3, false)]);
    }
}
