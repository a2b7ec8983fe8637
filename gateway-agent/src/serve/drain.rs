//! Tells a core's connections that the agent has begun to drain, that is, to finish its requests
//! and shut down.

use std::cell::Cell;

use tokio::sync::{Notify, futures::Notified};

/// A signal that tells a core's connections to finish their requests and close.
#[derive(Debug, Default)]
pub(crate) struct Drain {
    begun: Cell<bool>,
    bell: Notify,
}

impl Drain {
    /// Starts the graceful shutdown (drain) on this core, and wakes every connection that is
    /// waiting for that signal.
    pub(crate) fn begin(&self) {
        self.begun.set(true);
        self.bell.notify_waiters();
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.begun.get()
    }

    /// Returns a future that resolves when the graceful shutdown (drain) begins. The future never
    /// resolves if the drain has already begun, so callers must also check `has_begun`.
    pub(crate) fn bell(&self) -> Notified<'_> {
        self.bell.notified()
    }

    /// Waits until the drain has begun.
    pub(crate) async fn begun(&self) {
        if !self.has_begun() {
            self.bell().await;
        }
    }
}
