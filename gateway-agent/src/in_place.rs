//! Builds futures directly on the heap. hyper and tokio move the futures that they are given, and
//! copying a one-kilobyte future twice per request has a measurable cost.

use std::pin::Pin;

/// Calls `make` and boxes the future that it returns. The box is allocated first, so that the
/// future can be built directly on the heap instead of being copied there.
pub(crate) fn in_place<F: Future>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::into_pin(Box::write(Box::new_uninit(), make()))
}
