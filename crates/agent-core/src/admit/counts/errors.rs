//! Counts the error responses that the agent generates itself, including rejections, by reason and
//! detail. Reasons and details are static strings, so the number of pairs is bounded. Each pair
//! claims a table entry on its first error, and counting takes no lock.

use std::sync::{
    OnceLock,
    atomic::{AtomicU64, Ordering::Relaxed},
};

/// The number of entries in the table that counts the agent's own error responses. Each (reason,
/// detail) pair needs one entry, so this number must exceed the number of pairs in the code.
const ENTRIES: usize = 128;

/// The labels under which an error response is counted: first the reason, then a detail that tells
/// several causes of that reason apart.
pub type ErrorLabels = (&'static str, &'static str);

/// Counts the error responses that the agent has generated itself since it started, by reason and
/// detail.
#[derive(Debug)]
pub struct Errors(Box<[(OnceLock<ErrorLabels>, AtomicU64)]>);

impl Default for Errors {
    fn default() -> Self {
        Self((0..ENTRIES).map(|_| Default::default()).collect())
    }
}

impl Errors {
    /// Counts one error response that the agent generated itself, under the given reason and
    /// detail.
    pub fn add(&self, reason: &'static str, detail: &'static str) {
        let what = (reason, detail);
        let mut cells = self.0.iter();
        let cell = cells.find(|(cell, _)| *cell.get_or_init(|| what) == what);
        if let Some((_, count)) = cell {
            count.fetch_add(1, Relaxed);
        }
    }

    /// Returns how many error responses the agent has generated for each (reason, detail) pair that
    /// has occurred.
    pub fn read(&self) -> impl Iterator<Item = (ErrorLabels, u64)> {
        let cells = self.0.iter();
        cells.map_while(|(what, count)| Some((*what.get()?, count.load(Relaxed))))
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
