//! Helpers for tests that take measurements.

/// Returns the median of `values`. For an even count, this is the higher of the two middle values.
///
/// # Panics
/// Panics if `values` is empty.
pub fn median<T: Copy + PartialOrd>(values: &[T]) -> T {
    let mut sorted = values.to_vec();
    sorted.sort_by(|a, b| a.partial_cmp(b).expect("comparable"));
    sorted[sorted.len() / 2]
}
