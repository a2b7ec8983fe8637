//! A backend's normal failure rates, learned while it is healthy.

use crate::{evidence::TripReason, window::Counts};

/// A backend's failure rates while healthy, stored as decaying counts that can be summed across
/// replicas.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Baseline {
    /// The number of requests from which the backend's normal failure rates were learned.
    pub requests: u64,
    /// The number of requests that failed while the backend was healthy.
    pub failures: u64,
    /// The number of requests that got an overload response while the backend was healthy.
    pub overloads: u64,
}

/// The number of requests needed before a backend's learned normal failure rate is trusted. If none
/// of 200 requests fails, the true rate is below 1.5 % (the statistical rule of three).
pub const LEARNED: u64 = 200;

/// The number of requests above which the counts behind a backend's normal failure rates are
/// halved, so that old data fades.
const FADING: u64 = 20_000;

impl Baseline {
    /// Updates the backend's normal failure rates with the counts in `calm`. The counts must come
    /// from a healthy period: the breaker was closed, traffic was not ramping up, and there was no
    /// evidence of failure.
    pub fn learn(&mut self, calm: Counts) {
        self.add(Self {
            requests: calm.requests,
            failures: calm.failures.min(calm.requests),
            overloads: calm.overloads.min(calm.requests),
        });
        while self.requests > FADING {
            self.requests /= 2;
            self.failures /= 2;
            self.overloads /= 2;
        }
    }

    /// Adds the request and failure counts that another control-plane replica collected while the
    /// backend was healthy.
    pub fn add(&mut self, other: Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.failures = self.failures.saturating_add(other.failures);
        self.overloads = self.overloads.saturating_add(other.overloads);
    }

    /// Returns the share of requests that may fail in normal operation, counting failures as `rule`
    /// does. Evidence of a fault is measured against this rate (p0 in the likelihood ratio).
    pub(crate) fn tolerated(self, rule: TripReason) -> f64 {
        let bad = match rule {
            TripReason::FailureRate => self.failures,
            TripReason::OverloadRate => self.failures.saturating_add(self.overloads),
            _ => return UNLEARNED,
        };
        if self.requests < LEARNED {
            return UNLEARNED;
        }
        (3.0 * bad as f64 / self.requests as f64).clamp(0.02, 0.3)
    }
}

/// The share of requests that may fail without indicating a fault, used until the backend's own
/// normal failure rate has been learned.
const UNLEARNED: f64 = 0.05;
