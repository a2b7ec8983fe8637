//! Speeds up recovery after packet loss to an endpoint. As soon as one request manages to connect,
//! all requests that are still waiting for a connection try again. They are then sent in order of
//! urgency: those closest to their timeout go first.

use std::time::Duration;

use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

/// The divisor for the short delay that puts waiting requests in order of urgency once they have
/// connected. The delay is the time left until the request's timeout divided by this number, capped
/// at `MAX_TURN`. For example, a request with 2 s left waits 2 ms, and so goes before one with 30 s
/// left.
const TURN_DIVISOR: u32 = 1000;
const MAX_TURN: Duration = Duration::from_millis(100);

/// The minimum interval between two wake-ups of the requests that are waiting for a connection.
/// Wake-ups are limited because thousands of requests may be waiting.
const WAKE_EVERY: Duration = Duration::from_millis(250);

/// Tells requests that are waiting for a connection that connecting works again. The value is
/// roughly when the pool's latest successful connection attempt started.
#[derive(Debug, Default)]
pub(crate) struct Recovery(watch::Sender<Option<Instant>>);

impl Recovery {
    /// Returns whether any request is waiting for a connection.
    pub(crate) fn is_awaited(&self) -> bool {
        self.0.receiver_count() > 0
    }

    /// Reports that a connection attempt that started at `began` has succeeded, so that requests
    /// still waiting for a connection can try again. They are woken at most once per `WAKE_EVERY`.
    pub(super) fn connected(&self, began: Instant) {
        if self.is_awaited() && self.0.borrow().is_none_or(|last| began > last + WAKE_EVERY) {
            self.0.send_replace(Some(began));
        }
    }

    /// Runs the connection attempt `connect`, and restarts it if a much newer attempt succeeds
    /// first. Much newer means started more than `head_start` later. Such a success shows that this
    /// attempt's packets were lost, and the kernel would take seconds to retransmit them.
    pub(crate) async fn attempt<T>(&self, head_start: Duration, connect: impl AsyncFn() -> T) -> T {
        let mut began = self.0.subscribe();
        let later = Some(Instant::now() + head_start);
        tokio::select! {
            biased;
            connected = connect() => return connected,
            _ = began.wait_for(|began| *began > later) => {}
        }
        connect().await
    }
}

/// Delays a request in proportion to `left`, the time until its timeout. The most urgent requests
/// therefore reach the backend's queue first, even across cores and agents.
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
        let recovery = Recovery::default();
        let tried = Cell::new(false);
        let start = Instant::now();
        let second = Duration::from_secs(1);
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
