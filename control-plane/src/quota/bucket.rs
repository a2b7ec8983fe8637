//! One quota's bucket for the whole fleet, filled by its rate and emptied by what agents admit.
//!
//! While it is not empty, each agent may use the whole rate and burst. Once it is, the rate is split, and
//! lowered until the excess is repaid. What overflows while it is full pays for requests that are reported late.

use std::time::Duration;

use breaker_core::Timestamp;

use crate::usage::QuotaCounts;

/// The bucket holds so many seconds of the rate beyond the burst, as reports bring a second's requests at once.
const LUMP: f64 = 1.0;

/// An excess is repaid with this time constant, in seconds: about twice the time until a lease shows.
const REPAID_IN: f64 = 1.5;

/// No more than so many seconds of the rate are owed.
const MOST_OWED: f64 = 10.0;

/// So many seconds of unused rate are kept: agents drop older counts.
const MOST_UNUSED: f64 = breaker_core::reporting::MAX_AGE.as_secs_f64();

/// The leases add up to between these multiples of the rate. Above 1, as not every lease is used up.
const MIN_FACTOR: f64 = 0.02;
const MAX_FACTOR: f64 = 1.05;

/// Demand fades with this time constant.
const FADES: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Bucket {
    /// Requests that it lacks to be full.
    spent: f64,
    /// Requests that its unused rate lacks of [`MOST_UNUSED`]. A caller above its quota has none left.
    lacks_unused: f64,
    /// Requests a second.
    wanted: f64,
    is_split: bool,
    at: Option<Timestamp>,
}

impl Bucket {
    /// Seconds since the last count.
    pub(super) fn elapsed(&self, now: Timestamp) -> f64 {
        self.at.map_or(0.0, |at| now.since(at).as_secs_f64())
    }

    /// Counts the fleet's requests since the last call.
    pub(super) fn count(
        &mut self,
        counts: QuotaCounts,
        quota: &fleet_config::Quota,
        now: Timestamp,
    ) {
        let (seconds, fades) = (self.elapsed(now), FADES.as_secs_f64());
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
        self.lacks_unused = match self.is_split {
            true => MOST_UNUSED * quota.rate,
            false => (self.lacks_unused + spent.min(0.0)).max(0.0),
        };
    }

    /// Takes up to so many late requests from the rate that went unused, and returns their number.
    pub(super) fn take_unused(&mut self, requests: f64, quota: &fleet_config::Quota) -> f64 {
        let taken = requests
            .min(MOST_UNUSED * quota.rate - self.lacks_unused)
            .max(0.0);
        self.lacks_unused += taken;
        taken
    }

    /// The multiple of the rate to split among agents; `None`: each may use all of it.
    pub(super) fn factor(&self, quota: &fleet_config::Quota) -> Option<f64> {
        let factor = 1.0 + (size(quota) - self.spent) / (quota.rate * REPAID_IN);
        self.is_split.then(|| factor.clamp(MIN_FACTOR, MAX_FACTOR))
    }

    /// Nothing would be lost by forgetting it.
    pub(super) fn is_full(&self) -> bool {
        self.spent <= 0.0
    }
}

/// Requests that a full bucket holds.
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

    /// Requests admitted in each quarter of a second, by agents that obey three quarters later.
    fn admitted(wanted: impl Fn(usize) -> f64) -> Vec<f64> {
        let (mut bucket, mut factors) = (Bucket::default(), vec![None; 3]);
        let quarter = |n: usize| {
            let allowed = factors[n].map_or(f64::MAX, |factor: f64| factor * QUOTA.rate / 4.0);
            let (wanted, admitted) = (wanted(n), wanted(n).min(allowed));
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
