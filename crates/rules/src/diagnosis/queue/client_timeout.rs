//! Estimates the client timeout: how long clients wait before they give up.
//!
//! This uses the Kaplan–Meier survival estimator (1958). For each waiting time, it computes the
//! share of the clients still waiting that did not give up then. Multiplying these shares gives the
//! share of clients willing to wait at least that long.
//!
//! A few clients with short timeouts therefore do not determine the result. Nor do fast responses,
//! which do not show how long their clients would have waited.

use crate::evidence::mean::add;
use crate::waits::{Ages, BUCKETS, middle};

/// How long past requests influence the estimate of the client timeout. After this many seconds, a
/// request has about a third of its original weight.
pub(crate) const REMEMBERED: f64 = 600.0;

/// The number of imaginary clients that never give up, added to each waiting-time range when the
/// client timeout is estimated. They keep one or two real clients that give up from determining the
/// estimate.
const DOUBT: f32 = 1.25;

/// The share of clients that are still waiting at the estimated client timeout. The share is below
/// a half because clients with short timeouts retry, and so are overrepresented.
const STAYING: f32 = 1.0 / 3.0;

/// Histograms of completed requests by how long they waited, used to estimate the client timeout.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ClientTimeout {
    ended: [f32; BUCKETS],
    /// A histogram of the requests whose clients gave up, by how long they waited. These requests
    /// are also counted in `ended`.
    left: [f32; BUCKETS],
}

impl Default for ClientTimeout {
    fn default() -> Self {
        Self {
            ended: [0.0; BUCKETS],
            left: [0.0; BUCKETS],
        }
    }
}

impl ClientTimeout {
    /// Records the requests that were served (`answered`) or abandoned (`left`) in the last
    /// `passed` seconds, and reduces the weight of older requests.
    pub(super) fn add(&mut self, answered: &Ages, left: &Ages, passed: f64) {
        let kept = (-passed / REMEMBERED).exp() as f32;
        for counts in [&mut self.ended, &mut self.left] {
            counts.iter_mut().for_each(|count| *count *= kept);
        }
        add(&mut self.ended, answered);
        add(&mut self.ended, left);
        add(&mut self.left, left);
    }

    /// Returns the estimated client timeout: the seconds after which two thirds of clients have
    /// given up. Returns `None` if too few clients have been seen to give up.
    pub(super) fn seconds(&self, waiting: &Ages) -> Option<f64> {
        let mut reached = self.ended;
        add(&mut reached, waiting);
        let mut beyond = 0.0;
        for (here, left) in reached.iter_mut().zip(self.left).rev() {
            // Count the requests whose clients could have given up at this waiting time: all that
            // waited longer, and all that were abandoned at this time. Add only a quarter of those
            // that ended at this time for another reason, because most of them ended before any
            // client's timeout.
            let at_risk = beyond + left + (*here - left) / 4.0;
            beyond += std::mem::replace(here, at_risk);
        }
        let mut staying = 1.0;
        let mut buckets = self.left.iter().zip(reached);
        let most_left = buckets.position(|(left, reached)| {
            staying *= 1.0 - left / (reached + DOUBT);
            staying < STAYING
        });
        most_left.map(middle)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn ages(requests: &[(u64, u32)]) -> Ages {
        let mut ages = Ages::default();
        for (millis, count) in requests {
            ages.add(Duration::from_millis(*millis), *count);
        }
        ages
    }

    fn learned(
        answered: &[(u64, u32)],
        left: &[(u64, u32)],
        waiting: &[(u64, u32)],
    ) -> Option<f64> {
        let mut patience = ClientTimeout::default();
        patience.add(&ages(answered), &ages(left), 1.0);
        patience.seconds(&ages(waiting)).map(f64::round)
    }

    #[test]
    fn three_callers_that_leave_show_how_long_all_wait() {
        let quick = [(50, 10_000)];
        assert_eq!(learned(&quick, &[(3000, 2)], &[]), None);
        assert_eq!(learned(&quick, &[(3000, 3)], &[(1000, 90)]), Some(3.0));
    }

    #[test]
    fn impatient_callers_do_not_speak_for_those_who_still_wait() {
        let impatient = (1000, 30);
        assert_eq!(learned(&[], &[impatient], &[(4000, 70)]), None);
        assert_eq!(learned(&[], &[impatient, (10_000, 70)], &[]), Some(10.0));
    }

    #[test]
    fn impatient_callers_who_retry_do_not_outvote_the_others() {
        // Of 100 clients, 30 have a short timeout and make four attempts each.
        assert_eq!(learned(&[], &[(1000, 120)], &[(4000, 70)]), None);
    }

    #[test]
    fn a_few_patient_callers_do_not_speak_for_the_others() {
        assert_eq!(learned(&[(12_000, 20)], &[(3000, 80)], &[]), Some(3.0));
    }
}
