//! Polls for a condition with a timeout, so that a demo that goes wrong fails instead of hanging.

use std::time::{Duration, Instant};

/// The timeout for one wait, which is longer than any phase of the demo takes.
pub const PATIENCE: Duration = Duration::from_secs(30);

/// The interval between two checks of a condition.
pub const POLL: Duration = Duration::from_millis(10);

/// Waits until `holds` returns true. `what` describes the condition in the error message.
///
/// # Errors
///
/// Fails if the condition is not met within [`PATIENCE`].
pub async fn until(what: &str, mut holds: impl FnMut() -> bool) -> anyhow::Result<()> {
    let deadline = Instant::now() + PATIENCE;
    while !holds() {
        anyhow::ensure!(
            Instant::now() < deadline,
            "timed out after {PATIENCE:?} waiting for {what}"
        );
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}
