//! Helpers for tests that measure.

use tokio::sync::{Mutex, MutexGuard};

/// No two tests that hold it run at a time. It is released; our own tests are scheduled by `tests/threads.sh`.
pub async fn alone() -> MutexGuard<'static, ()> {
    static MACHINE: Mutex<()> = Mutex::const_new(());
    MACHINE.lock().await
}

/// The middle one; of an even number, the higher of the two.
///
/// # Panics
/// There is none.
pub fn median<T: Copy + PartialOrd>(values: &[T]) -> T {
    let mut sorted = values.to_vec();
    sorted.sort_by(|a, b| a.partial_cmp(b).expect("comparable"));
    sorted[sorted.len() / 2]
}
