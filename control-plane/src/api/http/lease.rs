//! Limits the lifetime of an HTTP connection, so that idle clients do not use up the connection
//! limit.

use std::{
    sync::{Mutex, PoisonError},
    time::Duration,
};

use tokio::time::{Instant, sleep_until};

/// A connection's deadline, which can be extended.
#[derive(Debug)]
pub struct Lease(Mutex<Instant>);

impl Lease {
    /// Creates a lease that expires after `life`.
    pub fn new(life: Duration) -> Self {
        Self(Mutex::new(Instant::now() + life))
    }

    /// Extends the lease to at least `life` from now.
    pub fn extend(&self, life: Duration) {
        let mut end = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *end = (*end).max(Instant::now() + life);
    }

    /// Waits until the lease has expired.
    pub async fn over(&self) {
        loop {
            let end = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
            if end <= Instant::now() {
                return;
            }
            sleep_until(end).await;
        }
    }
}
