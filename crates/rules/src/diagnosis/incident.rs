//! Decides which responses deserve an operator's attention. These rules never affect traffic.

mod statuses;

use std::{collections::BTreeMap, time::Duration};

pub use self::statuses::{ACCEPTED_AFTER, StatusChange, StatusMix};
use crate::{
    Timestamp,
    diagnosis::comparison::{CERTAIN, Share},
};

/// The time for which a problem must last before it is reported, and over which rates are averaged.
const SPAN: Duration = Duration::from_secs(10);

/// The amount by which a share of bad responses must rise, or exceed that of other routes.
const SHARP: f64 = 0.25;

/// Rejections are reported from this number within [`SPAN`], and from this share of all requests.
const FEWEST_REJECTIONS: f64 = 3.0;
const LEAST_REJECTED: f64 = 0.001;

/// A route needs this many recent failures to count as failing.
const FEWEST_FAILURES: f64 = 5.0;

/// A route with little traffic is evaluated by about this many of its latest requests.
const LATEST_REQUESTS: f64 = 20.0;

/// A route no longer counts as failing once it has had no failure for this long.
const FAILED_WITHIN: Duration = Duration::from_mins(1);

/// Returns whether a service rejects enough requests to report. Both arguments are requests per
/// second, averaged over ten seconds.
pub fn rejections_matter(rejected: f64, all: f64) -> bool {
    (rejected * SPAN.as_secs_f64()).round() >= FEWEST_REJECTIONS && rejected >= LEAST_REJECTED * all
}

/// The responses that agents have reported since the previous evaluation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Responses {
    /// The number of responses with each status code. A single digit stands for any code of its
    /// class, and 0 for no response.
    pub statuses: BTreeMap<u16, u64>,
    /// The number of requests that failed.
    pub failures: u64,
}

impl Responses {
    /// Adds all counts of `other`.
    pub fn merge(&mut self, other: &Self) {
        self.failures += other.failures;
        for (status, count) in &other.statuses {
            *self.statuses.entry(*status).or_default() += count;
        }
    }
}

/// The failures among a route's latest requests.
#[derive(Debug, Clone, Copy, Default)]
pub struct RouteFailures {
    failed: f64,
    requests: f64,
    updated: Timestamp,
    last_failure: Timestamp,
}

impl RouteFailures {
    /// Adds new responses, which gradually replace the older ones.
    pub fn add(&mut self, responses: &Responses, now: Timestamp) {
        let by_age = (-now.since(self.updated).div_duration_f64(SPAN)).exp();
        let kept = by_age.max(LATEST_REQUESTS / self.requests.max(LATEST_REQUESTS));
        let requests = responses.statuses.values().sum::<u64>();
        self.failed = self.failed * kept + responses.failures.min(requests) as f64;
        self.requests = self.requests * kept + requests as f64;
        self.updated = now;
        if responses.failures > 0 {
            self.last_failure = now;
        }
    }

    /// Returns the routes that fail clearly more often than the service's other routes, each with
    /// its share of failures. A fault that all routes share therefore names none of them.
    pub fn failing<K>(
        routes: impl Iterator<Item = (K, Self)> + Clone,
        now: Timestamp,
    ) -> Vec<(K, f64)> {
        let failed: f64 = routes.clone().map(|(_, one)| one.failed).sum();
        let requests: f64 = routes.clone().map(|(_, one)| one.requests).sum();
        let failing = routes.filter_map(|(key, one)| {
            let own = Share {
                bad: one.failed,
                all: one.requests,
            };
            let others = Share {
                bad: failed - one.failed,
                all: requests - one.requests,
            };
            let is_recent = now.since(one.last_failure) < FAILED_WITHIN;
            (is_recent && own.bad >= FEWEST_FAILURES && own.evidence(others, SHARP) >= CERTAIN)
                .then(|| (key, own.rate()))
        });
        failing.collect()
    }
}

#[cfg(test)]
mod tests;
