//! Checks whether an ejection helps. Despite the extra load, the remaining endpoints must do
//! clearly better than the ejected endpoint did.

use std::time::Duration;

use super::{MORE_OFTEN, Outlier, Peers, counts};
use crate::{
    PopId,
    endpoints::ejection::EjectionReason,
    rules::{Exception, Overruled},
    traffic::{Tally, WINDOW},
};

/// The remaining endpoints may lose half the share of requests that the ejected endpoint lost. This
/// many requests beyond that end the ejection.
const TOLERATED: f64 = 5.0;

/// The remaining endpoints count as overloaded if at least `QUEUED_RESPONSES` responses take
/// `QUEUED_FACTOR` times as long as those of the ejected endpoint did. Their own earlier latency
/// would be no measure, because it rises with every ejection.
const QUEUED_RESPONSES: f64 = 8.0;
const QUEUED_FACTOR: f64 = 1.5;

/// Waiting less than this is better than risking an error at the ejected endpoint.
const QUICK: Duration = Duration::from_millis(250);

/// The recent periods that are checked: short ones for a busy backend, long ones for a quiet one.
const PERIODS: [Duration; 4] = [
    Duration::ZERO,
    Duration::from_secs(1),
    Duration::from_secs(4),
    WINDOW,
];

impl Peers<'_> {
    /// Returns whether the members are better off without `ejected`. They are not if most of them
    /// lose requests nearly as often as it did, or have become slow while it could still serve.
    pub fn is_helped_by(&self, ejected: &Outlier) -> bool {
        self.is_helped_at(&|_| true, ejected)
    }

    pub(in crate::actions::endpoints) fn is_helped_at(
        &self,
        is_counted: &dyn Fn(&PopId) -> bool,
        ejected: &Outlier,
    ) -> bool {
        let mut all = self.seen(is_counted);
        all.retain(|seen| seen.key != ejected.key);
        PERIODS.into_iter().all(|period| {
            let from = ejected.at.max(self.now - period);
            let tallies = all.iter().map(|seen| seen.tally_after(ejected, from));
            let tallies = Vec::from_iter(tallies.filter(|tally| *tally != Tally::default()));
            !Overruled::default().by_any([
                (
                    Exception::SiblingsLose,
                    self.lose_as_many(&tallies, ejected),
                ),
                (Exception::SiblingsQueue, are_queued(&tallies, ejected)),
            ])
        })
    }

    fn lose_as_many(&self, tallies: &[Tally], ejected: &Outlier) -> bool {
        // A late response is better than an error, so it counts only against an ejection for slowness.
        let is_slow = ejected.reason == EjectionReason::SlowerThanSiblings;
        let lost = |tally: &Tally| {
            if is_slow {
                let unnoticed = tally.abandoned.saturating_sub(tally.overdue);
                f64::from(tally.faults()) + f64::from(unnoticed)
            } else {
                f64::from(tally.failed) + f64::from(tally.refused) + f64::from(tally.abandoned)
            }
        };
        let good = |tally: &Tally| {
            if is_slow {
                counts::good_in(tally)
            } else {
                f64::from(tally.served) + f64::from(tally.client_errors)
            }
        };
        let shares = tallies.iter().map(|t| counts::share(lost(t), good(t)));
        let all = counts::sum(shares);
        // Errors return at once and successes later, so pending requests count as successes. They
        // do not if the ejected endpoint might have served them sooner.
        let pending = if ejected.serves_some() {
            0
        } else {
            self.in_flight
        };
        let allowed = f64::from(ejected.own.0) / f64::from(ejected.own.1.max(1)) / MORE_OFTEN;
        all.bad - allowed * (all.all + pending as f64) >= TOLERATED
            && are_most(tallies, |tally| lost(tally) > 0.0)
    }
}

fn are_queued(tallies: &[Tally], ejected: &Outlier) -> bool {
    let is_slow = ejected.reason == EjectionReason::SlowerThanSiblings;
    ejected.latency.filter(|_| !is_slow).is_some_and(|latency| {
        let queued = latency.mul_f64(QUEUED_FACTOR).max(QUICK);
        let served: f64 = tallies.iter().map(|tally| f64::from(tally.served)).sum();
        served >= QUEUED_RESPONSES && are_most(tallies, |t| t.mean_latency() > Some(queued))
    })
}

/// Requires most endpoints, because a few bad ones need ejections of their own.
fn are_most(tallies: &[Tally], is_so: impl Fn(&Tally) -> bool) -> bool {
    2 * tallies.iter().filter(|tally| is_so(tally)).count() > tallies.len()
}
