//! A token bucket that limits the message rate of one sender.

use tokio::time::Instant;

/// The largest burst of messages that the rate limit allows, in seconds' worth of messages at the
/// permitted rate. A burst occurs, for example, when messages have piled up while this process was
/// stalled.
const BURST: f64 = 5.0;

#[derive(Debug)]
pub(super) struct RateLimit {
    per_second: f64,
    left: f64,
    at: Instant,
}

impl RateLimit {
    pub(super) fn new(per_second: u32) -> Self {
        let per_second = f64::from(per_second);
        Self {
            per_second,
            left: per_second * BURST,
            at: Instant::now(),
        }
    }

    /// Returns whether the rate limit allows one more message from the sender. If so, the message
    /// is counted against the limit.
    pub(super) fn allows(&mut self) -> bool {
        let now = Instant::now();
        let earned = (now - std::mem::replace(&mut self.at, now)).as_secs_f64() * self.per_second;
        self.left = (self.left + earned).min(self.per_second * BURST);
        let allows = self.left >= 1.0;
        self.left -= f64::from(u8::from(allows));
        allows
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_burst_is_allowed_and_then_the_rate() {
        let mut limit = RateLimit::new(10);
        let mut allowed = || (0..1000).filter(|_| limit.allows()).count();
        assert_eq!(allowed(), 50);
        tokio::time::advance(Duration::from_millis(1050)).await;
        assert_eq!(allowed(), 10);
    }
}
