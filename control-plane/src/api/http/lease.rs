//! Limits the lifetime of an HTTP connection, so that idle clients do not use up the connection
//! limit.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// The deadline at which an HTTP connection is closed. The deadline can be extended while the
/// connection is in use.
#[derive(Debug)]
pub struct Lease(Mutex<Instant>);

impl Lease {
    /// Creates a connection deadline that is `life` from now.
    pub fn new(life: Duration) -> Self {
        Self(Mutex::new(Instant::now() + life))
    }

    /// Moves the connection's deadline to `life` from now, unless the deadline is already later.
    pub fn extend(&self, life: Duration) {
        let mut end = self.0.lock();
        *end = (*end).max(Instant::now() + life);
    }

    /// Waits until the connection's deadline has passed, including any extensions made during the
    /// wait.
    pub async fn over(&self) {
        loop {
            let end = *self.0.lock();
            if end <= Instant::now() {
                return;
            }
            sleep_until(end).await;
        }
    }
}
