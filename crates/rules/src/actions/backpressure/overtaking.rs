//! Tells slower requests from a queue, by the quick requests that overtake them.
//!
//! A larger share of slow requests raises latency and concurrency together, as a queue does. However, a
//! queue delays every request. Some backends let a few pass, such as cache hits, so this evidence holds
//! only until more requests in flight have brought no more responses.

use super::cohorts::Cohort;

/// A response is quick up to this multiple of the normal latency, plus `QUICK_PLUS` seconds.
const QUICK_TIMES: f64 = 1.5;
const QUICK_PLUS: f64 = 0.02;

/// The number of slow cohorts for which one quick response counts.
const COUNTS_FOR: u32 = 3;

/// The evidence is refuted once `MORE_IN_FLIGHT` times the requests have brought less than
/// `MORE_RESPONSES` times the responses.
const MORE_IN_FLIGHT: f64 = 2.0;
const MORE_RESPONSES: f64 = 1.3;

/// Returns the seconds up to which a response is quick.
pub(super) fn quick_within(normal: f64) -> f64 {
    QUICK_TIMES * normal + QUICK_PLUS
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Overtaking {
    /// The number of further cohorts for which the latest quick response counts.
    left: u32,
    /// The requests in flight and the responses per second when the responses last rose.
    earlier: Option<(f64, f64)>,
    is_refuted: bool,
}

impl Overtaking {
    /// Returns whether `cohort` has not waited in a queue, although it is far slower than `normal` and
    /// than the queueing that is `allowed` explains. The backend sends `responses` per second.
    pub(super) fn rules_out_queue(
        &mut self,
        cohort: &Cohort,
        (normal, allowed): (f64, f64),
        responses: f64,
    ) -> bool {
        let slow_from = (2.0 * quick_within(normal)).max(normal + 1.5 * allowed);
        if cohort.latency < slow_from || cohort.in_vain > 0.0 {
            return false;
        }
        self.left = if cohort.overtaking > 0.0 {
            COUNTS_FOR
        } else {
            self.left.saturating_sub(1)
        };
        match self.earlier {
            Some((in_flight, earlier)) if responses < MORE_RESPONSES * earlier => {
                self.is_refuted |= cohort.in_flight > MORE_IN_FLIGHT * in_flight;
            }
            _ => self.earlier = Some((cohort.in_flight, responses)),
        }
        self.left > 0 && !self.is_refuted
    }
}
