//! An endpoint's latency, and how it compares with another's.
//!
//! It is an average that decays with time, not with requests, and jumps to a worse value at once
//! ("peak EWMA", as in Finagle and linkerd). So an endpoint that becomes slow is avoided after
//! its first slow answer. As a measurement ages, the endpoint is taken to be like the one it is
//! compared with: it is tried again, but never preferred because nothing is known of it.

use std::time::Duration;

use super::SLOWER;

/// Time after which a measurement weighs a third: long enough to remember a slow endpoint
/// between two requests, short enough to notice its recovery soon.
const DECAY: Duration = Duration::from_secs(5);

/// Lower bound of measured latencies.
const FLOOR: Duration = Duration::from_millis(1);

/// The latency of one endpoint, as one balancer sees it. The default knows nothing.
#[derive(Debug, Clone, Copy, Default)]
pub struct PeakEwma {
    /// 0: not known.
    seconds: f64,
    at: Duration,
}

impl PeakEwma {
    /// Adds a good answer whose header came at `at`, after `waited`. Ignored if a later one is
    /// known.
    #[inline]
    #[must_use]
    pub fn with(self, waited: Duration, at: Duration) -> Self {
        let Some(age) = at.checked_sub(self.at) else {
            return self;
        };
        let (seconds, weight) = (waited.max(FLOOR).as_secs_f64(), weight(age));
        let seconds = match seconds > self.seconds * weight {
            true => seconds,
            false => self.seconds * weight + seconds * (1.0 - weight),
        };
        Self { seconds, at }
    }

    /// Adds a wait that may yet end in an error. It can only make a known latency worse.
    #[inline]
    #[must_use]
    pub fn at_least(self, waited: Duration, at: Duration) -> Self {
        let seconds = waited.as_secs_f64();
        match self.seconds > 0.0 && seconds > self.seconds {
            true => Self { seconds, at },
            false => self,
        }
    }

    /// How many times as long it takes as the `other`, if one of them is much slower; else 1.
    /// Small differences are ignored, or one slow answer would move all traffic.
    #[inline]
    pub(super) fn times(self, other: Self) -> f64 {
        let differ = |a: f64, b: f64| a > SLOWER * b || b > SLOWER * a;
        // True for most, and avoids the exponential.
        if self.seconds == 0.0 || other.seconds == 0.0 || !differ(self.seconds, other.seconds) {
            return 1.0;
        }
        let (own, others) = (self.aged_beside(other), other.aged_beside(self));
        if differ(own, others) {
            own / others
        } else {
            1.0
        }
    }

    /// Its seconds, nearer to the other's the older they are than those.
    fn aged_beside(self, other: Self) -> f64 {
        let weight = weight(other.at.saturating_sub(self.at));
        self.seconds * weight + other.seconds * (1.0 - weight)
    }
}

#[inline]
fn weight(age: Duration) -> f64 {
    (-age.as_secs_f64() / DECAY.as_secs_f64()).exp()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn measured(millis: u32, at: Duration) -> PeakEwma {
        PeakEwma::default().with(millis * MS, at)
    }

    #[test]
    fn an_old_measurement_makes_an_endpoint_neither_worse_nor_better() {
        let (start, later) = (Duration::ZERO, 3 * DECAY);
        assert!(measured(100, start).times(measured(10, start)) > 9.0);
        assert_eq!(measured(100, start).times(measured(10, later)), 1.0);
        assert_eq!(measured(10, start).times(measured(100, later)), 1.0);
    }

    #[test]
    fn an_endpoint_of_which_nothing_is_known_is_like_any_other() {
        assert_eq!(PeakEwma::default().times(measured(900, MS)), 1.0);
        assert_eq!(measured(900, MS).times(PeakEwma::default()), 1.0);
    }

    #[test]
    fn one_unlucky_answer_makes_no_difference() {
        assert_eq!(measured(25, MS).times(measured(10, MS)), 1.0);
    }

    #[test]
    fn a_wait_that_may_end_in_an_error_never_makes_an_endpoint_look_quick() {
        let sibling = measured(100, DECAY);
        for own in [PeakEwma::default(), measured(100, MS)] {
            assert_eq!(own.at_least(MS, DECAY).times(sibling), 1.0);
        }
        assert!(measured(100, MS).at_least(900 * MS, DECAY).times(sibling) > 8.0);
    }
}
