//! Polls for a condition with a limit, so that a demo that goes wrong fails instead of hanging.

use std::time::Duration;

use crate::machine;

/// The time after which a wait fails on a machine that keeps up. No phase of the demo takes as
/// long.
pub const PATIENCE: Duration = Duration::from_secs(30);

/// The interval between two checks of a condition.
pub const POLL: Duration = Duration::from_millis(10);

/// The factor by which a wait may be longer on a slow machine.
const SLOW_FACTOR: u32 = 10;

/// One wait for a condition. Only the pauses that the wait asks for count against [`PATIENCE`], so
/// the time in which the machine is stalled does not.
#[derive(Debug, Default)]
pub(crate) struct Wait {
    paused: Duration,
}

impl Wait {
    /// Returns whether the condition should have been met by now.
    pub(crate) fn is_overdue(&self) -> bool {
        let factor = if machine::delays().is_slow() {
            SLOW_FACTOR
        } else {
            1
        };
        self.paused >= PATIENCE * factor
    }

    /// Sleeps until the next check of the condition.
    pub(crate) async fn pause(&mut self, interval: Duration) {
        self.paused += interval;
        tokio::time::sleep(interval).await;
    }

    /// Sleeps for [`POLL`], or fails if the wait for `what` is overdue.
    pub(crate) async fn poll(&mut self, what: &str) -> anyhow::Result<()> {
        anyhow::ensure!(
            !self.is_overdue(),
            "timed out after {:?} waiting for {what}",
            self.paused
        );
        self.pause(POLL).await;
        Ok(())
    }
}

/// Waits until `holds` returns true. `what` describes the condition in the error message.
///
/// # Errors
///
/// Fails if the condition is not met within [`PATIENCE`], which is extended on a slow machine.
pub async fn until(what: &str, mut holds: impl FnMut() -> bool) -> anyhow::Result<()> {
    let mut wait = Wait::default();
    while !holds() {
        wait.poll(what).await?;
    }
    Ok(())
}
