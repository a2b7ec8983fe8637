//! A fleet-wide token bucket for one quota. The bucket refills at the quota's rate and is drained
//! by the requests that agents admit.
//!
//! While the bucket is not empty, each agent may use the quota's whole rate and burst. Once the
//! bucket is empty, the rate is divided among the agents, and lowered until the requests admitted
//! beyond the quota have been made up for. Tokens that overflow a full bucket are saved to pay for
//! requests that are reported late.

use std::time::Duration;

use fleet_rules::Timestamp;

use crate::aggregation::statistics::quotas::QuotaCounts;

/// The token bucket's capacity in addition to the configured burst, in seconds' worth of the
/// quota's rate. The extra capacity is needed because an agent's report delivers a whole second's
/// requests at once, which would otherwise look like a burst.
const LUMP: f64 = 1.0;

/// When a client has had more requests admitted than its quota allows, its rate is lowered until
/// the excess is made up. This value is the time constant of that correction, in seconds: about
/// twice the time that a changed rate needs to show up in agents' reports.
const REPAID_IN: f64 = 1.5;

/// A client that exceeds its quota must make up for the excess later, through a lower rate. This
/// value caps that debt, in seconds' worth of the quota's rate.
const MOST_OWED: f64 = 10.0;

/// Unused quota is saved to cover requests that agents report late. This value caps the savings, in
/// seconds' worth of the quota's rate. More is not needed, because agents discard request counts
/// older than this.
const MOST_UNUSED: f64 = fleet_rules::reporting::MAX_AGE.as_secs_f64();

/// The lower and upper bounds on the total rate that is divided among the agents for a client over
/// its quota, as multiples of the quota's rate. The upper bound is above 1 because not every agent
/// uses its share in full.
const MIN_FACTOR: f64 = 0.02;
const MAX_FACTOR: f64 = 1.05;

/// The time constant of the moving average that smooths a quota's demand (requests per second).
const FADES: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Bucket {
    /// The number of tokens (requests) missing from a full bucket.
    pub(super) spent: f64,
    /// The number of tokens missing from a full reserve. The reserve saves up to [`MOST_UNUSED`]
    /// seconds' worth of unused quota to cover requests that agents report late, and is empty while
    /// the client is over its quota.
    lacks_unused: f64,
    /// The moving average of demand, in requests per second.
    wanted: f64,
    is_split: bool,
    at: Option<Timestamp>,
}

impl Bucket {
    /// Returns the seconds since the token bucket was last updated by `count`, or 0 if it has never
    /// been updated.
    pub(super) fn elapsed(&self, now: Timestamp) -> f64 {
        self.at.map_or(0.0, |at| now.since(at).as_secs_f64())
    }

    /// Refills the token bucket for the time since the last call, and drains it by the requests
    /// that the fleet admitted in that time. Also updates the average demand.
    pub(super) fn count(
        &mut self,
        counts: QuotaCounts,
        quota: &fleet_config::Quota,
        now: Timestamp,
    ) {
        let seconds = self.elapsed(now);
        let fades = FADES.as_secs_f64();
        self.at = Some(now);
        let spent = self.spent + counts.admitted - quota.rate * seconds;
        self.spent = spent.clamp(0.0, size(quota) + MOST_OWED * quota.rate);
        let left = (-seconds / fades).exp();
        let weight = if seconds > 0.0 {
            (1.0 - left) / seconds
        } else {
            fades.recip()
        };
        self.wanted = self.wanted * left + counts.wanted * weight;
        self.is_split = self.spent > size(quota) || (self.is_split && self.wanted > quota.rate);
        self.lacks_unused = if self.is_split {
            MOST_UNUSED * quota.rate
        } else {
            (self.lacks_unused + spent.min(0.0)).max(0.0)
        };
    }

    /// Charges up to `requests` requests that an agent reported late to the reserve of unused
    /// quota, so that they do not look like a burst. Returns how many of them the reserve covered.
    pub(super) fn take_unused(&mut self, requests: f64, quota: &fleet_config::Quota) -> f64 {
        let taken = requests
            .min(MOST_UNUSED * quota.rate - self.lacks_unused)
            .max(0.0);
        self.lacks_unused += taken;
        taken
    }

    /// Returns the factor by which to multiply the quota's rate before dividing it among agents.
    /// For example, 0.5 means that they share half the rate. Returns `None` if the client is within
    /// its quota, so that each agent may use the whole rate.
    pub(super) fn factor(&self, quota: &fleet_config::Quota) -> Option<f64> {
        let factor = 1.0 + (size(quota) - self.spent) / (quota.rate * REPAID_IN);
        self.is_split.then(|| factor.clamp(MIN_FACTOR, MAX_FACTOR))
    }

    /// Returns whether the bucket is full, in which case it can be dropped without losing
    /// information.
    pub(super) fn is_full(&self) -> bool {
        self.spent <= 0.0
    }
}

/// Returns the capacity of a quota's bucket, in requests.
pub(super) fn size(quota: &fleet_config::Quota) -> f64 {
    f64::from(quota.burst) + LUMP * quota.rate
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUOTA: fleet_config::Quota = fleet_config::Quota {
        rate: 30.0,
        burst: 30,
        key: None,
    };

    /// Returns the requests admitted in each quarter of a second, with agents that apply each lease
    /// 0.75 s late.
    fn admitted(wanted: impl Fn(usize) -> f64) -> Vec<f64> {
        let mut bucket = Bucket::default();
        let mut factors = vec![None; 3];
        let quarter = |n: usize| {
            let allowed = factors[n].map_or(f64::MAX, |factor: f64| factor * QUOTA.rate / 4.0);
            let wanted = wanted(n);
            let admitted = wanted.min(allowed);
            let now = Timestamp::from_millis(250 * n as u64);
            bucket.count(QuotaCounts { wanted, admitted }, &QUOTA, now);
            factors.push(bucket.factor(&QUOTA));
            admitted
        };
        (0..120).map(quarter).collect()
    }

    #[test]
    fn bursts_below_the_quota_all_pass() {
        let wanted = |n: usize| if n.is_multiple_of(4) { 29.0 } else { 0.0 };
        assert_eq!(admitted(wanted), Vec::from_iter((0..120).map(wanted)));
    }

    #[test]
    fn a_caller_above_it_gets_at_most_a_tenth_too_much_in_any_ten_seconds() {
        for rate in [33.0, 80.0, 300.0] {
            let admitted = admitted(|_| rate / 4.0);
            let sums = admitted
                .windows(40)
                .map(|window| window.iter().sum::<f64>());
            assert!(sums.fold(0.0, f64::max) <= 1.1 * 330.0, "{rate}");
            let last: f64 = admitted[80..].iter().sum();
            assert!((297.0..316.0).contains(&last), "{last} of {rate}/s");
        }
    }

    #[test]
    fn late_requests_take_no_more_than_the_rate_that_went_unused() {
        let mut bucket = Bucket::default();
        let taken = [(0, 0.0), (1, 30.0), (2, 10.0), (100, 0.0)].map(|(second, admitted)| {
            let counts = QuotaCounts {
                wanted: admitted,
                admitted,
            };
            bucket.count(counts, &QUOTA, Timestamp::from_millis(1000 * second));
            bucket.take_unused(1000.0, &QUOTA)
        });
        assert_eq!(taken, [300.0, 0.0, 20.0, 300.0]);
    }

    #[test]
    fn a_caller_that_slows_down_is_soon_refused_no_more() {
        let admitted = admitted(|n| if n < 60 { 20.0 } else { 6.0 });
        assert!(admitted[68..].iter().all(|count| *count == 6.0));
    }
}
