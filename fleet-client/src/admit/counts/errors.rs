//! Counts the error responses that the agent generates itself, including rejections, by reason and
//! detail. Reasons and details are static strings, so the number of pairs is bounded. Each pair
//! claims a table entry on its first error, and counting takes no lock.

use std::sync::{
    OnceLock,
    atomic::{AtomicU64, Ordering::Relaxed},
};

/// The size of the counter table, which must exceed the number of (reason, detail) pairs in the
/// code.
const PLACES: usize = 128;

/// An error's reason, and a detail that names the cause if the reason has several.
pub type What = (&'static str, &'static str);

/// Error counts since the agent started, by reason and detail.
#[derive(Debug)]
pub struct Errors(Box<[(OnceLock<What>, AtomicU64)]>);

impl Default for Errors {
    fn default() -> Self {
        Self((0..PLACES).map(|_| Default::default()).collect())
    }
}

impl Errors {
    /// Counts one error response that the agent generated itself, under the given reason and
    /// detail.
    pub fn add(&self, reason: &'static str, detail: &'static str) {
        let what = (reason, detail);
        let mut places = self.0.iter();
        let place = places.find(|(place, _)| *place.get_or_init(|| what) == what);
        if let Some((_, count)) = place {
            count.fetch_add(1, Relaxed);
        }
    }

    /// Returns each (reason, detail) pair that has occurred, with its count.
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
