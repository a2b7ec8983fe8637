//! Limits the rate at which failed requests are logged. During an outage every request fails, and
//! logging each one would fill the disk without adding information.

/// The maximum number of failed requests that an agent logs per second. That many lines are enough
/// to show which service and backend are failing, and why.
pub(crate) const MAX_FAILURES: u32 = 1000;

/// Limits the number of failed requests logged per second, for example to one core's share of
/// [`MAX_FAILURES`]. The limiter reads no clock: the caller passes in the current second.
#[derive(Debug)]
pub(crate) struct FailureLimit {
    allowed: u32,
    second: u64,
    /// The number of failures logged in the current second.
    logged: u32,
    /// The number of failed requests that the rate limit has kept out of the log since the last
    /// logged failure.
    held_back: u64,
}

impl FailureLimit {
    /// Creates a failure log limiter for one core, by dividing the agent's limit on logged failures
    /// per second evenly among `cores`.
    pub(crate) fn new(cores: usize) -> Self {
        let cores = u32::try_from(cores).unwrap_or(u32::MAX).max(1);
        Self::of((MAX_FAILURES / cores).max(1))
    }

    /// Creates a limiter that allows `allowed` log lines per second.
    pub(crate) fn of(allowed: u32) -> Self {
        Self {
            allowed,
            second: 0,
            logged: 0,
            held_back: 0,
        }
    }

    /// Returns whether the most recent failure, logged or suppressed, occurred in `second`.
    pub(crate) fn is_of(&self, second: u64) -> bool {
        self.second == second
    }

    /// Counts a failure that occurred in `second`, and decides whether to log it. Returns `None` if
    /// the rate limit forbids logging. If logging is allowed, returns the number of failures
    /// suppressed since the last logged failure.
    pub(crate) fn let_through(&mut self, second: u64) -> Option<u64> {
        if self.second != second {
            self.second = second;
            self.logged = 0;
        }
        if self.logged < self.allowed {
            self.logged += 1;
            return Some(std::mem::take(&mut self.held_back));
        }
        self.held_back += 1;
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_logged_up_to_the_limit_each_second_and_the_rest_is_counted() {
        let mut flood = FailureLimit::new(4);
        let mut in_second = |second| -> Vec<u64> {
            let logged = (0..100_000).filter_map(|_| flood.let_through(second));
            logged.collect()
        };
        assert_eq!(in_second(7), vec![0; 250]);
        let next = in_second(8);
        assert_eq!(next.len(), 250);
        assert_eq!(next[0], 99_750, "what the second before held back");
        assert!(next[1..].iter().all(|held_back| *held_back == 0));
    }

    #[test]
    fn many_cores_have_a_line_each() {
        let mut flood = FailureLimit::new(1 << 20);
        assert_eq!(flood.let_through(1), Some(0));
        assert_eq!(flood.let_through(1), None);
        assert_eq!(flood.let_through(2), Some(1));
    }
}
