//! Counts requests that the agent answered with an error of its own, refusals included, by
//! reason and detail. Both are fixed texts, so their number is bounded. Each pair gets a slot
//! with its first error; counting takes no lock.

use std::sync::{
    OnceLock,
    atomic::{AtomicU64, Ordering::Relaxed},
};

/// More than there are pairs in the code.
const PLACES: usize = 128;

/// A reason, and its cause if it has several.
pub type What = (&'static str, &'static str);

/// Errors since the start, by reason and detail.
#[derive(Debug)]
pub struct Errors(Box<[(OnceLock<What>, AtomicU64)]>);

impl Default for Errors {
    fn default() -> Self {
        Self((0..PLACES).map(|_| Default::default()).collect())
    }
}

impl Errors {
    /// Counts an error.
    pub fn add(&self, reason: &'static str, detail: &'static str) {
        let what = (reason, detail);
        let mut places = self.0.iter();
        let place = places.find(|(place, _)| *place.get_or_init(|| what) == what);
        if let Some((_, count)) = place {
            count.fetch_add(1, Relaxed);
        }
    }

    /// All counted pairs.
    pub fn read(&self) -> impl Iterator<Item = (What, u64)> {
        let places = self.0.iter();
        places.map_while(|(what, count)| Some((*what.get()?, count.load(Relaxed))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_counted_by_reason_and_detail() {
        let errors = Errors::default();
        for detail in ["a", "b", "a"] {
            errors.add("bad_request", detail);
        }
        errors.add("loop", "");
        let read: Vec<_> = errors.read().collect();
        let expected = [
            (("bad_request", "a"), 2),
            (("bad_request", "b"), 1),
            (("loop", ""), 1),
        ];
        assert_eq!(read, expected);
    }
}
