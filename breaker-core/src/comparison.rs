//! Whether one side's requests do clearly worse than another's, by a likelihood ratio (G-test). Splits and rollouts share it.

use std::time::Duration;

/// The logarithm of the likelihood ratio that rules out chance: one in 65 million. It is so high because the test is
/// repeated all the time.
pub(crate) const CERTAIN: f64 = 18.0;

/// What a second source must show to confirm that.
pub(crate) const CONFIRMING: f64 = CERTAIN / 3.0;

/// A side is clearly worse with this many times the other's share of bad requests,
const WORSE_BY_FACTOR: f64 = 2.0;
/// and with this much more of its requests failed, or slow.
pub(crate) const MORE_FAILED: f64 = 0.02;
pub(crate) const MORE_SLOW: f64 = 0.25;

/// A request is slow after three times the usual median, and never within 100 ms.
pub(crate) fn slow_from(median: Duration) -> Duration {
    Duration::from_millis(100).max(3 * median)
}

/// Bad requests among all.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Share {
    pub(crate) bad: f64,
    pub(crate) all: f64,
}

impl Share {
    pub(crate) fn rate(self) -> f64 {
        self.bad / self.all.max(f64::MIN_POSITIVE)
    }

    pub(crate) fn is_clearly_above(self, rate: f64, margin: f64) -> bool {
        self.rate() >= (WORSE_BY_FACTOR * rate).max(rate + margin)
    }

    /// The logarithm of how much better two rates explain both sides than one; 0 unless this side is clearly worse.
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

/// A figure from outside that is negative or no number counts as 0.
pub(crate) fn sane(count: f64) -> f64 {
    if count.is_finite() {
        count.clamp(0.0, 1e12)
    } else {
        0.0
    }
}
