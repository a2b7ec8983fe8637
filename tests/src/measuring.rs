//! Helpers for tests that measure.

/// The middle one; of an even number, the higher of the two.
///
/// # Panics
/// There is none.
pub fn median<T: Copy + PartialOrd>(values: &[T]) -> T {
    let mut sorted = values.to_vec();
    sorted.sort_by(|a, b| a.partial_cmp(b).expect("comparable"));
    sorted[sorted.len() / 2]
}
