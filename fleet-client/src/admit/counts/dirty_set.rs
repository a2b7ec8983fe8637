//! Which backends had requests since the control side last looked, so that it need not look at all
//! of them: a bit for each, set by requests.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

/// Backends that share a word.
const TOGETHER: usize = 64;

/// One bit for each backend, by number.
#[derive(Debug, Clone, Default)]
pub(crate) struct DirtySet(Vec<Arc<AtomicU64>>);

/// One backend's bit.
#[derive(Debug, Clone, Default)]
pub struct Mark {
    word: Arc<AtomicU64>,
    bit: u64,
}

impl DirtySet {
    /// The bit of backend number `at`.
    pub(crate) fn mark(&mut self, at: usize) -> Mark {
        if self.0.len() <= at / TOGETHER {
            self.0.resize_with(at / TOGETHER + 1, Arc::default);
        }
        Mark {
            word: self.0[at / TOGETHER].clone(),
            bit: 1 << (at % TOGETHER),
        }
    }

    /// Takes the numbers of all that are set. One that is set meanwhile may be missed until its
    /// next request.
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
    /// There was a request.
    pub(crate) fn set(&self) {
        // Mostly it is set already, and reading leaves the cache line with all cores.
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
