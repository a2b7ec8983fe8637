//! Defines the fleet's statistics about one backend at one moment, from which the estimate is made.

use std::time::Duration;

use fleet_rules::{Counts, FailureCounts, Timestamp, Window, window::slot_start};

use crate::aggregation::statistics::SPAN;

/// The delay after which all agents' reports about a given moment have arrived.
pub(super) const COMPLETE_AFTER: Duration = Duration::from_secs(2);

/// A backend loses clients if this share of its requests goes unserved. The alert
/// `RampmeterRequestsFail` uses the same share.
const NOTABLE: f64 = 0.05;

/// Fewer unserved requests than this are never notable.
const FEW: f64 = 3.0;

/// A fault counts as ongoing for this long after the last failed or slow request.
const LATELY: Duration = Duration::from_secs(3);

/// One backend's statistics. Rates are in requests per second.
#[derive(Debug, Clone, Default)]
pub(super) struct Sample {
    pub(super) now: Timestamp,
    /// The outcomes of at least the last [`SPAN`]. Requests whose client left are not included.
    pub(super) outcomes: Window,
    /// The rate of requests for the backend in the last few seconds.
    pub(super) demand: f64,
    /// The rate of requests for the backend over the last [`SPAN`].
    pub(super) mean_demand: f64,
    /// The number of requests that are waiting for a response.
    pub(super) waiting: f64,
    /// The latency of the last two seconds' responses, if there were any and agents reported it.
    pub(super) latency: Option<Latency>,
    /// The failures of the last [`SPAN`], including clients that gave up on an overdue response.
    pub(super) failures: FailureCounts,
    /// The number of other clients that disconnected in the last [`SPAN`].
    pub(super) disconnects: f64,
    /// Whether the backend is much slower than normal, or silent.
    pub(super) is_slow: bool,
    pub(super) restriction: Restriction,
    /// The backend's configured capacity.
    pub(super) capacity: Option<f64>,
    /// The share of the backend's demand that other regions could serve.
    pub(super) room: f64,
    /// Whether the backend would get a learned concurrency limit.
    pub(super) has_limit: bool,
    /// The service's `limits.queue_timeout`, if the fleet file sets it.
    pub(super) queue_timeout: Option<Duration>,
}

/// The mean latency of some responses, and what is normal for them, in seconds.
#[derive(Debug, Clone, Copy)]
pub(super) struct Latency {
    pub(super) recent: f64,
    pub(super) baseline: f64,
}

/// What a backend's breaker would do if its decisions were applied.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Restriction {
    #[default]
    None,
    /// A throttle, a ramp or some POPs' breakers would keep some requests from the backend.
    Partial,
    /// The breaker would keep all requests from the backend.
    Open,
}

impl Sample {
    /// Returns the rate of successful responses in the period `span` that ends at `end`.
    pub(super) fn served_in(&self, span: Duration, end: Timestamp) -> f64 {
        let since = |from| served(self.outcomes.total_since(from));
        since(end - span).saturating_sub(since(end)) as f64 / span.as_secs_f64()
    }

    /// Returns the number of successful responses in the latest second that is completely reported.
    pub(super) fn served(&self) -> f64 {
        self.served_in(Duration::from_secs(1), self.now - COMPLETE_AFTER)
    }

    /// Returns the end of the time slot that holds the latest successful response.
    pub(super) fn last_served(&self) -> Option<Timestamp> {
        let (slot, _) = self
            .outcomes
            .slots()
            .rfind(|(_, counts)| served(*counts) > 0)?;
        Some(slot_start(slot + 1))
    }

    /// Returns the number of requests in the last [`SPAN`] that ended with an error other than a
    /// timeout.
    pub(super) fn errors(&self) -> f64 {
        let failures = &self.failures;
        let overloads = self.outcomes.total_since(self.now - SPAN).overloads;
        [
            failures.connect,
            failures.reset,
            failures.http_5xx,
            failures.grpc,
            overloads,
        ]
        .map(|count| count as f64)
        .iter()
        .sum()
    }

    /// Returns the number of requests in the last [`SPAN`] for which the agent or the client gave up
    /// waiting. Other disconnects count only at a slow backend, because clients also cancel requests
    /// that they no longer need.
    pub(super) fn timeouts(&self) -> f64 {
        let early = if self.is_slow { self.disconnects } else { 0.0 };
        self.failures.timeout as f64 + self.failures.abandoned as f64 + early
    }

    /// Returns whether `count` requests are a notable share of those in the last [`SPAN`].
    pub(super) fn is_notable(&self, count: f64) -> bool {
        count >= (NOTABLE * self.mean_demand * SPAN.as_secs_f64()).max(FEW)
    }

    /// Returns whether a notable share of the latest requests failed or was slow.
    pub(super) fn has_fault(&self) -> bool {
        let seen = self.outcomes.seen_since(self.now - LATELY);
        let bad = seen.as_slow();
        let bad = bad.failures as f64 + bad.overloads as f64 + bad.slow as f64;
        bad > NOTABLE * self.demand * LATELY.as_secs_f64()
            || (self.is_slow && self.waiting > 0.0 && self.is_notable(self.timeouts()))
    }
}

fn served(counts: Counts) -> u64 {
    counts
        .requests
        .saturating_sub(counts.failures)
        .saturating_sub(counts.overloads)
}
