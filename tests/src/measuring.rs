//! Helpers for tests that take measurements.

use tokio::sync::{Mutex, MutexGuard};

/// Acquires a lock that keeps the tests holding it from running at the same time. The function is
/// kept because it is part of a released API; our own tests are scheduled by nextest
/// instead.
pub async fn alone() -> MutexGuard<'static, ()> {
    static MACHINE: Mutex<()> = Mutex::const_new(());
    MACHINE.lock().await
}

/// Returns the median of `values`. For an even count, this is the higher of the two middle values.
///
/// # Panics
/// Panics if `values` is empty.
pub fn median<T: Copy + PartialOrd>(values: &[T]) -> T {
    let mut sorted = values.to_vec();
    sorted.sort_by(|a, b| a.partial_cmp(b).expect("comparable"));
    sorted[sorted.len() / 2]
}
