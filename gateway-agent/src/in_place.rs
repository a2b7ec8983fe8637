//! Builds futures directly on the heap. hyper and tokio move the futures that they are given, and
//! copying a one-kilobyte future twice per request has a measurable cost.

use std::pin::Pin;

/// A boxed future, built in its box without a copy.
pub(crate) fn in_place<F: Future>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::into_pin(Box::write(Box::new_uninit(), make()))
}
