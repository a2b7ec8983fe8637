//! Tells slower requests from a queue if their [kinds](super::mix) do not, as when all share one URL.
//!
//! A queue delays every request, so quick requests that overtake the others are evidence against it. A few
//! pass by chance, or because they are cache hits, so this evidence holds only while the requests stay
//! quick, and while more requests in flight bring more responses.

use super::{cohorts::Cohort, mix::Gain};

/// A response is quick up to this multiple of the normal latency, plus `QUICK_PLUS` seconds.
const QUICK_TIMES: f64 = 1.5;
const QUICK_PLUS: f64 = 0.02;

/// The number of quick responses that rules out a queue, and their lowest share of a cohort.
const NEEDED: f64 = 3.0;
const LEAST_SHARE: f64 = 0.03;

/// Each quick response counts for `COUNTS_FOR` slow ones, and all together for up to `COUNT_FOR`.
const COUNTS_FOR: f64 = 8.0;
const COUNT_FOR: f64 = 100.0;

/// Returns the seconds up to which a response is quick.
pub(super) fn quick_within(normal: f64) -> f64 {
    QUICK_TIMES * normal + QUICK_PLUS
}

/// What the quick requests say about a slow cohort.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Finding {
    NoQueue,
    /// The requests that seemed to rule out a queue are no longer quick.
    Withdrawn,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Overtaking {
    /// The quick responses so far, and the slow ones since the latest of them.
    quick: f64,
    slow: f64,
    /// `None` until a queue has been ruled out.
    gain: Option<Gain>,
    is_refuted: bool,
}

impl Overtaking {
    /// Judges `cohort`, if it is far slower than `normal` and than the queueing that is `allowed` explains.
    /// The backend sends `responses` per second.
    pub(super) fn judge(
        &mut self,
        cohort: &Cohort,
        (normal, allowed): (f64, f64),
        responses: f64,
    ) -> Option<Finding> {
        let slow_from = (2.0 * quick_within(normal)).max(normal + 1.5 * allowed);
        if self.is_refuted || cohort.latency < slow_from {
            return None;
        }
        if cohort.overtaking <= LEAST_SHARE * cohort.count || cohort.in_vain > 0.0 {
            self.slow += cohort.count;
            if self.slow <= (COUNTS_FOR * self.quick).min(COUNT_FOR) {
                return None;
            }
            (self.quick, self.slow, self.is_refuted) = (0.0, 0.0, self.gain.is_some());
            return self.is_refuted.then_some(Finding::Withdrawn);
        }
        (self.quick, self.slow) = (self.quick + cohort.overtaking, 0.0);
        if self.quick < NEEDED {
            return None;
        }
        let gain = self.gain.get_or_insert_default();
        self.is_refuted = !gain.holds(cohort.in_flight, responses);
        (!self.is_refuted).then_some(Finding::NoQueue)
    }
}
