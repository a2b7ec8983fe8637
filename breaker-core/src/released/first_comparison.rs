//! The first releases' comparison of an endpoint with its siblings, kept for programs that use its
//! public API. Rampmeter itself uses [`outliers`](crate::endpoints::outliers), because this
//! comparison must see every request in order, and so cannot add up the counts of cores or agents.

use std::time::Duration;

use crate::endpoints::{
    Ending, MORE_OFTEN,
    ejection::{Ejection, EjectionReason},
};

/// The minimum error rate at which an endpoint may be ejected for failing more often than the
/// backend's other endpoints. Below this rate, losing its capacity would do more harm than its
/// errors.
const LEAST_SHARE: f64 = 0.1;

/// The log-likelihood ratio needed to conclude that an endpoint fails more often than the others.
/// Equally healthy endpoints reach it by chance less than once in ten million requests.
const CERTAIN: f64 = 17.0;

/// The number of excess failures at the remaining endpoints after which an ejected endpoint is
/// brought back early, because ejecting it did not help. The remaining endpoints may fail at half
/// of the ejected endpoint's error rate. Failures beyond that rate are excess.
const TOLERATED: f64 = 5.0;

/// After an ejection, the remaining endpoints count as overloaded if `QUEUED_RESPONSES` consecutive
/// responses are slow. Slow means more than `QUEUED_FACTOR` times the ejected endpoint's mean
/// latency.
const QUEUED_RESPONSES: u32 = 8;
const QUEUED_FACTOR: f64 = 1.5;

/// The latency below which a response never counts as a sign that ejecting one endpoint has
/// overloaded the others. Waiting this briefly is better than risking an error at the ejected
/// endpoint.
const QUICK: Duration = Duration::from_millis(250);

/// Counts of completed and unsuccessful requests, used to compare the error rates of a backend's
/// endpoints.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    requests: u64,
    /// The number of requests that failed, were rejected or were abandoned.
    lost: u64,
}

impl Totals {
    /// Returns these request counts plus one request that ended as described by `ending`.
    #[inline]
    #[must_use]
    pub const fn with(self, ending: Ending) -> Self {
        Self {
            requests: self.requests + 1,
            lost: self.lost + ending.is_lost() as u64,
        }
    }

    const fn without(self, part: Self) -> Self {
        Self {
            requests: self.requests.saturating_sub(part.requests),
            lost: self.lost.saturating_sub(part.lost),
        }
    }

    fn share(self) -> f64 {
        self.lost as f64 / self.requests.max(1) as f64
    }

    /// Returns the log-likelihood of these counts under their own observed error rate.
    fn likelihood(self) -> f64 {
        let term = |count: u64| match count {
            0 => 0.0,
            _ => count as f64 * (count as f64 / self.requests as f64).ln(),
        };
        term(self.lost) + term(self.requests.saturating_sub(self.lost))
    }
}

/// A comparison of one endpoint's error rate with that of the backend's other endpoints. The
/// default value has not started.
#[derive(Debug, Clone, Copy, Default)]
pub struct Comparison {
    /// The whole backend's request counts when this comparison of endpoints started. They are
    /// subtracted from later counts, so that all endpoints are compared over the same period.
    before: Totals,
    own: Totals,
    failed: u64,
    refused: u64,
    served: u64,
    /// The sum of the times to response headers, over the requests that this endpoint served. Used
    /// to compute the endpoint's mean latency.
    waited: Duration,
}

impl Comparison {
    /// Returns whether the endpoint's error rate is currently being compared with that of the
    /// backend's other endpoints. A comparison starts when the endpoint has an error.
    #[inline]
    pub const fn has_begun(&self) -> bool {
        self.own.requests > 0
    }

    /// Records how a request to this endpoint ended. An error starts a comparison with the
    /// backend's other endpoints, and the comparison stops once this endpoint is no longer clearly
    /// worse. `all` holds the whole backend's request counts before this request.
    #[inline]
    pub fn add(&mut self, ending: Ending, all: Totals) {
        if self.has_begun() {
            self.count(ending);
            let own = self.errors().share();
            let siblings = self.siblings(all.with(ending));
            if own >= LEAST_SHARE && own > MORE_OFTEN * siblings.share() {
                return;
            }
            *self = Self::default();
        }
        if ending.is_error() {
            self.before = all;
            self.count(ending);
        }
    }

    fn count(&mut self, ending: Ending) {
        self.own = self.own.with(ending);
        match ending {
            Ending::Served(waited) => {
                self.served += 1;
                self.waited = self.waited.saturating_add(waited);
            }
            Ending::Failed => self.failed += 1,
            Ending::Refused => self.refused += 1,
            Ending::ClientError | Ending::Abandoned => {}
        }
    }

    /// Returns this endpoint's numbers of requests and of errors. Abandoned requests do not count
    /// as errors, because clients also give up on an endpoint that pauses briefly, and the load
    /// balancer already avoids such an endpoint for as long as needed.
    const fn errors(&self) -> Totals {
        Totals {
            requests: self.own.requests,
            lost: self.failed + self.refused,
        }
    }

    const fn siblings(&self, all: Totals) -> Totals {
        all.without(self.before).without(self.own)
    }

    /// Returns a reason to eject the endpoint if it has errors significantly more often than the
    /// backend's other endpoints. The endpoint must have at least as many errors as the
    /// `consecutive_failures` setting, but the errors need not be consecutive.
    pub fn verdict(&self, all: Totals, settings: &Ejection) -> Option<EjectionReason> {
        let own = self.errors();
        let siblings = self.siblings(all);
        let least = u64::from(settings.consecutive_failures);
        if least == 0 || own.lost < least || own.share() <= MORE_OFTEN * siblings.share() {
            return None;
        }
        let together = Totals {
            requests: own.requests + siblings.requests,
            lost: own.lost + siblings.lost,
        };
        let ratio = own.likelihood() + siblings.likelihood() - together.likelihood();
        let reason = if self.refused > self.failed {
            EjectionReason::RefusesMoreOften
        } else {
            EjectionReason::FailsMoreOften
        };
        (ratio >= CERTAIN).then_some(reason)
    }

    /// Returns whether the endpoint serves some requests between its errors. Such an endpoint can
    /// pass a health check while it is still faulty, so a passing check does not prove recovery.
    pub const fn serves_some(&self) -> bool {
        self.served > 0
    }

    /// Describes the error counts of this endpoint and of the backend's other endpoints, for logs.
    pub fn describe(&self, all: Totals) -> String {
        let own = self.errors();
        let siblings = self.siblings(all);
        format!(
            "{} of {} requests, compared with {} of {} at the other endpoints",
            own.lost, own.requests, siblings.lost, siblings.requests
        )
    }

    /// Creates a `Review`, which checks whether ejecting this endpoint helps. If the endpoint's
    /// error rate was not being measured, the endpoint is assumed to fail every request.
    pub fn review(&self) -> Review {
        let errors = if self.has_begun() {
            self.errors().share()
        } else {
            1.0
        };
        // Compute the latency above which the remaining endpoints count as overloaded by this
        // ejection. Base it on the ejected endpoint's mean latency. A threshold based on the
        // remaining endpoints would rise with every ejection, as their queues grow.
        let wait = self.waited.as_secs_f64() / self.served as f64;
        let queued = Duration::try_from_secs_f64(QUEUED_FACTOR * wait);
        Review {
            allowed: errors / MORE_OFTEN,
            queued: queued.map_or(Duration::MAX, |wait| wait.max(QUICK)),
            queued_in_a_row: 0,
            excess: 0.0,
        }
    }
}

/// Checks whether ejecting an endpoint from load balancing helps. Despite the extra load, the
/// remaining endpoints must perform clearly better than the ejected endpoint did.
#[derive(Debug, Clone, Copy)]
pub struct Review {
    /// The share of requests that the remaining endpoints may fail before the ejection stops being
    /// worthwhile.
    allowed: f64,
    /// The latency above which a response from one of the remaining endpoints is assumed to have
    /// queued. Many such responses in a row show that ejecting an endpoint has overloaded the
    /// others.
    queued: Duration,
    queued_in_a_row: u32,
    /// The number of failures at the remaining endpoints beyond the share that is tolerated after
    /// an ejection. The value never goes below 0, so healthy periods build up no credit.
    excess: f64,
}

impl Review {
    /// Whether the ejected endpoint served requests between its errors.
    pub fn served_some(&self) -> bool {
        self.queued < Duration::MAX
    }

    /// Records a request to one of the endpoints that were not ejected, and returns whether the
    /// ejection still helps.
    ///
    /// `in_flight` is the number of requests that were sent after the ejection and are still
    /// pending. Pending requests count as successes, because errors return immediately while
    /// successes take longer. Pending requests are ignored if the ejected endpoint was still
    /// serving some requests, because that endpoint might have served them sooner.
    #[inline]
    pub fn add(&mut self, ending: Ending, in_flight: u64) -> bool {
        let lost = f64::from(u8::from(ending.is_lost()));
        self.excess = (self.excess + lost - self.allowed).max(0.0);
        if let Ending::Served(waited) = ending {
            self.queued_in_a_row = (self.queued_in_a_row + 1) * u32::from(waited > self.queued);
        }
        let expected = if self.served_some() { 0 } else { in_flight };
        self.excess < TOLERATED + self.allowed * expected as f64
            && self.queued_in_a_row < QUEUED_RESPONSES
    }
}
