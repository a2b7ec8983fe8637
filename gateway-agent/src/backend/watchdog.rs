//! Detects a stalled request or response body. The watchdog costs nothing while data flows, because
//! its timer is created only at the first wait.

use std::{
    future::Future,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use tokio::time::{Instant, Sleep, sleep_until};

/// A timeout for reading a body. It counts only the time that the agent waits for the peer, not the
/// time that the peer waits for the agent.
#[derive(Debug)]
pub(crate) struct Watchdog {
    /// The longest that the agent waits for the next piece of the body before timing out.
    idle: Duration,
    /// The longest that the agent waits for the body's data in total, over all pauses, or `None`
    /// for no limit.
    budget: Option<Duration>,
    /// The total time spent waiting for the body's data so far, excluding any wait that is still in
    /// progress.
    waited: Duration,
    waiting_since: Option<Instant>,
    sleep: Option<Pin<Box<Sleep>>>,
}

impl Watchdog {
    /// Creates a timeout for reading a body. It expires after `idle` without data, or once the
    /// total time spent waiting for data exceeds `budget`.
    pub(crate) fn new(idle: Duration, budget: Option<Duration>) -> Self {
        Self {
            idle,
            budget,
            waited: Duration::ZERO,
            waiting_since: None,
            sleep: None,
        }
    }

    /// Records that body data has arrived, which ends the current wait for data and adds its
    /// duration to the total time waited.
    pub(crate) fn fed(&mut self) {
        if let Some(since) = self.waiting_since.take() {
            self.waited += since.elapsed();
        }
    }

    /// Returns the start of the current wait for body data, moved back by the total duration of the
    /// earlier waits. For example, after an earlier wait of 3 s, this is 3 s before the current
    /// wait began. Returns `None` if no wait is in progress.
    pub(crate) fn waits_since(&self) -> Option<Instant> {
        self.waiting_since?.checked_sub(self.waited)
    }

    /// Returns the total time spent waiting for body data, without a wait that is in progress.
    pub(crate) fn waited(&self) -> Duration {
        self.waited
    }

    /// Returns how long the wait that is in progress has lasted, or zero if there is none.
    pub(crate) fn silent_for(&self) -> Duration {
        self.waiting_since
            .map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Resets the total time spent waiting for body data, so that the limit on that total starts
    /// afresh.
    pub(crate) fn renew(&mut self) {
        self.waited = Duration::ZERO;
    }

    /// Returns whether the total time spent waiting for body data has reached its limit. This
    /// distinguishes a body that is too slow overall from one that paused too long once.
    pub(crate) fn is_spent(&self) -> bool {
        let waited = self.waited + self.silent_for();
        self.budget.is_some_and(|budget| waited >= budget)
    }

    /// Restarts the timeout of the current wait for body data. Call this when the timeout expired
    /// but the body's sender was not at fault.
    pub(crate) fn forgive(&mut self) {
        let now = Instant::now();
        self.waiting_since = Some(now);
        if let Some(sleep) = &mut self.sleep {
            sleep.as_mut().reset(now + self.idle);
        }
    }

    /// Starts or continues a wait, and returns `Ready` once the timeout expires. Call this when the
    /// body has no data available.
    pub(crate) fn poll_bite(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.waiting_since.is_none() {
            let now = Instant::now();
            let left = self.budget.map(|all| all.saturating_sub(self.waited));
            let patience = left.map_or(self.idle, |left| left.min(self.idle));
            self.waiting_since = Some(now);
            match &mut self.sleep {
                Some(sleep) => sleep.as_mut().reset(now + patience),
                None => self.sleep = Some(Box::pin(sleep_until(now + patience))),
            }
        }
        match &mut self.sleep {
            Some(sleep) => sleep.as_mut().poll(cx),
            None => Poll::Pending,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;

    const SECOND: Duration = Duration::from_secs(1);

    async fn bite(watchdog: &mut Watchdog) -> u64 {
        let since = Instant::now();
        poll_fn(|cx| watchdog.poll_bite(cx)).await;
        since.elapsed().as_secs()
    }

    /// Lets the watchdog wait for `time`, then signals that data has arrived.
    async fn wait(watchdog: &mut Watchdog, time: Duration) {
        let bitten = tokio::time::timeout(time, poll_fn(|cx| watchdog.poll_bite(cx)));
        assert!(bitten.await.is_err(), "it bit before");
        watchdog.fed();
    }

    #[tokio::test(start_paused = true)]
    async fn one_wait_may_be_as_long_as_the_idle_limit() {
        let mut watchdog = Watchdog::new(10 * SECOND, None);
        for _ in 0..5 {
            wait(&mut watchdog, 9 * SECOND).await;
        }
        assert_eq!(bite(&mut watchdog).await, 10);
    }

    #[tokio::test(start_paused = true)]
    async fn all_waits_together_may_be_as_long_as_the_budget() {
        let mut watchdog = Watchdog::new(10 * SECOND, Some(20 * SECOND));
        wait(&mut watchdog, 9 * SECOND).await;
        // Time during which the agent is not waiting for the peer does not count.
        tokio::time::sleep(100 * SECOND).await;
        wait(&mut watchdog, 9 * SECOND).await;
        assert!(!watchdog.is_spent());
        assert_eq!(bite(&mut watchdog).await, 2);
        assert!(watchdog.is_spent());
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_forgiven_costs_nothing_and_waits_anew() {
        let mut watchdog = Watchdog::new(10 * SECOND, Some(Duration::ZERO));
        assert_eq!(bite(&mut watchdog).await, 0);
        watchdog.forgive();
        assert_eq!(bite(&mut watchdog).await, 10);
    }
}
