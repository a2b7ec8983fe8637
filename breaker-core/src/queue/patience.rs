//! How long callers wait before they leave.
//!
//! Of the requests that waited up to some time, a share was given up then. The product of the shares
//! that stayed is the share of callers that wait longer (Kaplan and Meier, 1958). So a few impatient
//! callers do not speak for the others, and a quick answer says nothing about how long its caller
//! would have waited.

use super::mean::add;
use crate::waits::{Ages, BUCKETS, middle};

/// Seconds after which a request weighs a third.
pub(super) const REMEMBERED: f64 = 600.0;

/// Callers that are assumed to stay at any time, so that one or two who leave prove nothing.
const DOUBT: f32 = 1.25;

/// The share of requests that outlast callers' patience. It is less than half, as impatient callers
/// who retry leave several times.
const STAYING: f32 = 1.0 / 3.0;

/// Requests that have ended, by how long they waited.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Patience {
    ended: [f32; BUCKETS],
    /// Of those, the ones that were given up.
    left: [f32; BUCKETS],
}

impl Default for Patience {
    fn default() -> Self {
        Self {
            ended: [0.0; BUCKETS],
            left: [0.0; BUCKETS],
        }
    }
}

impl Patience {
    /// Adds the requests that ended in the last `passed` seconds.
    pub(super) fn add(&mut self, answered: &Ages, left: &Ages, passed: f64) {
        let kept = (-passed / REMEMBERED).exp() as f32;
        for counts in [&mut self.ended, &mut self.left] {
            counts.iter_mut().for_each(|count| *count *= kept);
        }
        add(&mut self.ended, answered);
        add(&mut self.ended, left);
        add(&mut self.left, left);
    }

    /// Seconds after which two of three callers have left; `None`: they were not seen to.
    pub(super) fn seconds(&self, waiting: &Ages) -> Option<f64> {
        let mut reached = self.ended;
        add(&mut reached, waiting);
        let mut beyond = 0.0;
        for (here, left) in reached.iter_mut().zip(self.left).rev() {
            // Most of the others in a bucket ended just before those who left.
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
        let mut patience = Patience::default();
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
        // 30 callers of 100 make four attempts each.
        assert_eq!(learned(&[], &[(1000, 120)], &[(4000, 70)]), None);
    }

    #[test]
    fn a_few_patient_callers_do_not_speak_for_the_others() {
        assert_eq!(learned(&[(12_000, 20)], &[(3000, 80)], &[]), Some(3.0));
    }
}
