//! Tracks an endpoint's latency and compares it with another endpoint's.
//!
//! The latency is a time-decayed average that jumps up immediately after a slower response ("peak
//! EWMA", as in Finagle and linkerd). An endpoint that becomes slow is therefore avoided after its
//! first slow response.
//!
//! When two endpoints are compared, the older measurement is moved towards the newer one according
//! to its age. A slow endpoint is thus eventually tried again, but is never preferred just because
//! it has no recent data.

use std::time::Duration;

use super::SLOWER;

/// How long a latency measurement influences an endpoint's moving average. After this time, the
/// measurement has about a third of its original weight. This is long enough to remember a slow
/// endpoint between two requests, and short enough to notice its recovery soon.
const DECAY: Duration = Duration::from_secs(5);

/// Measured latencies below this value are rounded up to it before they enter an endpoint's
/// average.
const FLOOR: Duration = Duration::from_millis(1);

/// The latency of one endpoint, as measured by one load balancer. The default value has no
/// measurements.
#[derive(Debug, Clone, Copy, Default)]
pub struct PeakEwma {
    /// The average latency in seconds, or 0 if unknown.
    seconds: f64,
    at: Duration,
}

impl PeakEwma {
    /// Returns the average in seconds and the time of the last measurement, so that threads can
    /// share them without a lock.
    #[inline]
    pub const fn into_parts(self) -> (f64, Duration) {
        (self.seconds, self.at)
    }

    /// Reverses [`Self::into_parts`].
    #[inline]
    pub const fn from_parts(seconds: f64, at: Duration) -> Self {
        Self { seconds, at }
    }

    /// Updates the endpoint's average latency with a successful response. The response's headers
    /// arrived at time `at`, with a latency of `waited`. The response is ignored if a later one was
    /// already recorded.
    #[inline]
    #[must_use]
    pub fn with(self, waited: Duration, at: Duration) -> Self {
        let Some(age) = at.checked_sub(self.at) else {
            return self;
        };
        let seconds = waited.max(FLOOR).as_secs_f64();
        let weight = weight(age);
        let seconds = if seconds > self.seconds * weight {
            seconds
        } else {
            self.seconds * weight + seconds * (1.0 - weight)
        };
        Self { seconds, at }
    }

    /// Records how long a request has waited without a successful response. This can only raise an
    /// existing latency estimate, so that an endpoint does not look fast by failing quickly.
    #[inline]
    #[must_use]
    pub fn at_least(self, waited: Duration, at: Duration) -> Self {
        let seconds = waited.as_secs_f64();
        if self.seconds > 0.0 && seconds > self.seconds {
            Self { seconds, at }
        } else {
            self
        }
    }

    /// Returns the ratio of this endpoint's latency to that of `other`, or 1 if neither is much
    /// slower. Small differences are ignored, because a single slow response would otherwise move
    /// all traffic.
    #[inline]
    pub(super) fn times(self, other: Self) -> f64 {
        let differ = |a: f64, b: f64| a > SLOWER * b || b > SLOWER * a;
        // Usually a latency is unknown or the two latencies are similar. Return early in that case,
        // to avoid computing an exponential.
        if self.seconds == 0.0 || other.seconds == 0.0 || !differ(self.seconds, other.seconds) {
            return 1.0;
        }
        let own = self.aged_beside(other);
        let others = other.aged_beside(self);
        if differ(own, others) {
            own / others
        } else {
            1.0
        }
    }

    /// Returns this endpoint's latency in seconds, adjusted for the age of its measurement. The
    /// older the measurement is compared with that of the endpoint `other`, the closer the result
    /// is to the latency of `other`. This ensures that a once-slow endpoint is eventually tried
    /// again.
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
        let start = Duration::ZERO;
        let later = 3 * DECAY;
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
