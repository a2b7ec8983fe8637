//! When packets to an endpoint arrive again, all requests that wait for a connection learn it from the
//! first that gets one, and are sent in order.

use std::time::Duration;

use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

/// A connected request waits for its remaining time divided by this, and at most for this long.
const TURN_DIVISOR: u32 = 1000;
const MAX_TURN: Duration = Duration::from_millis(100);

/// Least time between two wake-ups of the waiting requests, which may be thousands.
const WAKE_EVERY: Duration = Duration::from_millis(250);

/// About when a pool's latest successful attempt to connect began.
#[derive(Debug, Default)]
pub(crate) struct Recovery(watch::Sender<Option<Instant>>);

impl Recovery {
    /// Whether requests wait for a connection.
    pub(crate) fn is_awaited(&self) -> bool {
        self.0.receiver_count() > 0
    }

    /// An attempt that `began` then has succeeded.
    pub(super) fn connected(&self, began: Instant) {
        if self.is_awaited() && self.0.borrow().is_none_or(|last| began > last + WAKE_EVERY) {
            self.0.send_replace(Some(began));
        }
    }

    /// Makes an attempt, and starts it again if another succeeds first that began over `head_start`
    /// later: its packets were lost, and the kernel would take seconds to repeat them.
    pub(crate) async fn attempt<T>(&self, head_start: Duration, connect: impl AsyncFn() -> T) -> T {
        let (mut began, later) = (self.0.subscribe(), Some(Instant::now() + head_start));
        tokio::select! {
            biased;
            connected = connect() => return connected,
            _ = began.wait_for(|began| *began > later) => {}
        }
        connect().await
    }
}

/// Lets connected requests with less time `left` reach the backend's queue first, also those of other
/// cores and agents.
pub(crate) async fn wait_for_turn(left: Duration) {
    sleep((left / TURN_DIVISOR).min(MAX_TURN)).await;
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, future::pending, pin::pin};

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_success_of_a_much_later_attempt_restarts_one_that_hangs() {
        let (recovery, tried) = (Recovery::default(), Cell::new(false));
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let first_hangs = async || {
            if !tried.replace(true) {
                pending::<()>().await;
            }
        };
        let mut attempt = pin!(recovery.attempt(second, first_hangs));
        assert_eq!(attempt.as_mut().now_or_never(), None);
        assert!(recovery.is_awaited());
        recovery.connected(start + second / 2);
        assert_eq!(attempt.as_mut().now_or_never(), None);
        recovery.connected(start + second * 2);
        assert_eq!(attempt.now_or_never(), Some(()));
        assert!(!recovery.is_awaited());
    }
}
