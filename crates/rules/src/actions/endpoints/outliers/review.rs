//! Checks whether an ejection helps, by [what clients get](crate::effect) with and without the endpoint.

use std::time::Duration;

use super::{Member, Outlier, Peers, counts::Seen, whole};
use crate::{
    PopId,
    effect::Goodput,
    endpoints::{MORE_OFTEN, ejection::EjectionReason},
    rules::Exception,
    traffic::{Tally, WINDOW},
};

/// The recent periods that are checked: short ones for a busy backend, long ones for a quiet one.
const PERIODS: [Duration; 4] = [
    Duration::ZERO,
    Duration::from_secs(1),
    Duration::from_secs(4),
    WINDOW,
];

/// An endpoint counts as one of at most this many. Its faults would otherwise weigh less than the
/// ordinary errors of a large backend.
const MOST_ENDPOINTS: usize = 4;

impl Peers<'_> {
    /// Measures an ejected endpoint again. Errors return at once and successes later, so an endpoint
    /// that fails only some requests may have looked dead when it was ejected.
    pub fn measure_again(&self, is_counted: &dyn Fn(&PopId) -> bool, ejected: &mut Outlier) {
        let member = Member {
            key: ejected.key,
            since: ejected.onset,
            is_new: false,
        };
        let seen = Seen::of(self.table, member, is_counted, self.now);
        let is_late =
            |seen: &Seen<'_>| ejected.latency.is_none() && seen.has_served_since(ejected.onset);
        if let Some(seen) = seen.filter(is_late) {
            ejected.own = whole(seen.at_best(ejected.onset));
            ejected.in_a_row = seen.in_a_row();
            ejected.latency = seen.latency(ejected.onset);
        }
    }

    /// Returns whether clients at the POPs that `is_counted` accepts are no worse off without `ejected`.
    pub fn is_helped_by(&self, is_counted: &dyn Fn(&PopId) -> bool, ejected: &Outlier) -> bool {
        let mut all = self.seen(is_counted);
        all.retain(|seen| seen.member.key != ejected.key);
        let before = with(ejected, all.len() + 1);
        let is_worse = PERIODS.into_iter().any(|period| {
            let from = ejected.at.max(self.now - period);
            let tallies = all.iter().map(|seen| seen.tally_after(ejected, from));
            let tallies =
                Vec::from_iter(tallies.filter(|tally| tally.requests() + tally.overdue > 0));
            self.without(ejected, &tallies).is_worse_than(before, 0.0)
        });
        !(is_worse && Exception::EjectionNoEffect.decides())
    }

    /// Returns what clients get from the remaining endpoints. The median endpoint stands for all of
    /// them, because a few bad ones need ejections of their own.
    fn without(&self, ejected: &Outlier, tallies: &[Tally]) -> Goodput {
        // A late response is better than an error, so it counts only against an ejection for slowness.
        let counts = |tally: &Tally| {
            let good = tally.served + tally.client_errors;
            if ejected.reason == EjectionReason::SlowerThanSiblings {
                let lost = tally.faults() + tally.abandoned.saturating_sub(tally.overdue);
                (f64::from(lost), super::counts::good_in(tally))
            } else {
                (f64::from(tally.requests() - good), f64::from(good))
            }
        };
        let counts = Vec::from_iter(tallies.iter().map(counts));
        let ended: f64 = counts.iter().map(|(lost, good)| lost + good).sum();
        let lost = ended
            * median(
                counts
                    .iter()
                    .map(|(lost, good)| lost / (lost + good).max(1.0)),
            );
        if !ejected.serves_some() {
            // Errors return at once and successes later, so pending requests count as successes.
            let sent = ended + self.in_flight as f64;
            return Goodput::new(sent, sent - lost);
        }
        // Only an endpoint that serves in time could have taken the requests that agents turn away.
        let admission = ejected
            .latency
            .map_or(1.0, |_| self.admission.max(f64::EPSILON));
        let latencies = tallies
            .iter()
            .map(|tally| tally.mean_latency().unwrap_or_default().as_secs_f64());
        Goodput {
            latency: Duration::try_from_secs_f64(median(latencies)).ok(),
            ..Goodput::new(ended / admission, ended - lost)
        }
    }
}

/// Returns what clients got while `ejected` was one of so many `endpoints`. An endpoint that serves
/// nothing in time would add no capacity, so it must only be clearly worse than the others.
fn with(ejected: &Outlier, endpoints: usize) -> Goodput {
    let rate = |(faults, requests): (u32, u32)| f64::from(faults) / f64::from(requests.max(1));
    let is_slow = ejected.reason == EjectionReason::SlowerThanSiblings;
    let latency = ejected.latency.filter(|_| !is_slow);
    let part = latency.map_or(MORE_OFTEN, |_| endpoints.clamp(2, MOST_ENDPOINTS) as f64);
    let lost = rate(ejected.own) / part + rate(ejected.siblings) * (1.0 - 1.0 / part);
    Goodput {
        latency,
        ..Goodput::new(1.0, 1.0 - lost)
    }
}

/// Returns the highest value that more than half of `values` reach, or 0 if there are none.
fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values
        .get(values.len().saturating_sub(1) / 2)
        .copied()
        .unwrap_or_default()
}
