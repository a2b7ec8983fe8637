//! Tests whether one group of requests fails or is slow significantly more often than another,
//! using a likelihood ratio (G-test). Traffic splits and rollouts both use this test.

use std::time::Duration;

/// The strength of evidence needed to conclude that one group of requests fails or is slow more
/// often than another. The value is a log-likelihood ratio and corresponds to odds of one in 65
/// million. It is high because the test is repeated continuously.
pub(crate) const CERTAIN: f64 = 18.0;

/// The strength of evidence (a log-likelihood ratio) needed to confirm that one group of requests
/// fails more often than another. It applies to a second comparison, made after the main comparison
/// has found a difference, and is lower than the main threshold `CERTAIN`.
pub(crate) const CONFIRMING: f64 = CERTAIN / 3.0;

/// The minimum factor by which one group of requests must fail or be slow more often than another
/// group to count as clearly worse.
const WORSE_BY_FACTOR: f64 = 2.0;
/// The minimum amount by which one group of requests must exceed another in failure rate
/// (`MORE_FAILED`) or slow-request rate (`MORE_SLOW`) to count as clearly worse. For example, 0.02
/// means 2 percentage points.
pub(crate) const MORE_FAILED: f64 = 0.02;
pub(crate) const MORE_SLOW: f64 = 0.25;

/// Returns the latency above which a request is slow: three times the baseline median, but at least
/// 100 ms.
pub(crate) fn slow_from(median: Duration) -> Duration {
    Duration::from_millis(100).max(3 * median)
}

/// The number of failed or slow requests (`bad`) out of all requests in a group.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Share {
    pub(crate) bad: f64,
    pub(crate) all: f64,
}

impl Share {
    pub(crate) const fn of(bad: u64, all: u64) -> Self {
        Self {
            bad: bad as f64,
            all: all as f64,
        }
    }

    pub(crate) fn rate(self) -> f64 {
        self.bad / self.all.max(f64::MIN_POSITIVE)
    }

    pub(crate) fn is_clearly_above(self, rate: f64, margin: f64) -> bool {
        self.rate() >= (WORSE_BY_FACTOR * rate).max(rate + margin)
    }

    /// Returns how strong the evidence is that this group fails more often than `other`, as a
    /// log-likelihood ratio. The ratio compares "each group has its own rate" with "both have the
    /// same rate". Returns 0 unless this group is clearly worse.
    pub(crate) fn evidence(self, other: Self, margin: f64) -> f64 {
        if other.all <= 0.0 || !self.is_clearly_above(other.rate(), margin) {
            return 0.0;
        }
        let both = Self {
            bad: self.bad + other.bad,
            all: self.all + other.all,
        };
        self.likelihood() + other.likelihood() - both.likelihood()
    }

    fn likelihood(self) -> f64 {
        let counts = [self.bad, self.all - self.bad]
            .into_iter()
            .filter(|count| *count > 0.0);
        counts.map(|count| count * (count / self.all).ln()).sum()
    }
}

/// Clamps an externally reported count to a safe range. Negative and non-finite values become 0.
pub(crate) fn sane(count: f64) -> f64 {
    if count.is_finite() {
        count.clamp(0.0, 1e12)
    } else {
        0.0
    }
}
