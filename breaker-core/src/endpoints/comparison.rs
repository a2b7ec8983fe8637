//! Whether an endpoint fails or refuses clearly more often than its siblings, and whether its
//! ejection then helps.
//!
//! A comparison begins with an error. From then on the endpoint's requests are counted beside
//! those of its siblings, so both are of the same time and a trouble that all share makes no
//! difference. It ends when the endpoint is not clearly worse, or when chance cannot explain that
//! it is. No clock takes part: it needs the same few errors at any rate of requests.

use std::time::Duration;

use super::{
    Ending, MORE_OFTEN,
    ejection::{Ejection, EjectionReason},
};

/// An endpoint with a lower share of errors is worth more than it costs.
const LEAST_SHARE: f64 = 0.1;

/// The log-likelihood ratio that rules out chance: among equal endpoints it is reached less than
/// once in ten million requests.
const CERTAIN: f64 = 17.0;

/// An ejection ends when the siblings have lost so many requests, beyond the share at
/// which they would still be clearly better.
const TOLERATED: f64 = 5.0;

/// Siblings have a queue when so many answers in a row take so many times as long as the ejected
/// endpoint's did.
const QUEUED_ANSWERS: u32 = 8;
const QUEUED_FACTOR: f64 = 1.5;

/// An answer within this time is better than the risk of an error, however quick others are.
const QUICK: Duration = Duration::from_millis(250);

/// Requests that have ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    requests: u64,
    /// Failed, refused or abandoned.
    lost: u64,
}

impl Totals {
    /// After one more request.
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

    /// The logarithm of the likelihood of these counts at their own share.
    fn likelihood(self) -> f64 {
        let term = |count: u64| match count {
            0 => 0.0,
            _ => count as f64 * (count as f64 / self.requests as f64).ln(),
        };
        term(self.lost) + term(self.requests.saturating_sub(self.lost))
    }
}

/// One endpoint beside its siblings. The default is a comparison that has not begun.
#[derive(Debug, Clone, Copy, Default)]
pub struct Comparison {
    /// The totals of the whole backend when it began.
    before: Totals,
    own: Totals,
    failed: u64,
    refused: u64,
    served: u64,
    /// For the headers of those served, together.
    waited: Duration,
}

impl Comparison {
    /// Whether the endpoint is being compared.
    #[inline]
    pub const fn has_begun(&self) -> bool {
        self.own.requests > 0
    }

    /// Adds a request of the endpoint. `all`: the backend's totals without that request.
    #[inline]
    pub fn add(&mut self, ending: Ending, all: Totals) {
        if self.has_begun() {
            self.count(ending);
            let (own, siblings) = (self.errors().share(), self.siblings(all.with(ending)));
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

    /// Its requests, of which only errors count as lost: callers also leave an endpoint that
    /// pauses for a moment, and the balancer avoids that one for no longer than it must.
    const fn errors(&self) -> Totals {
        Totals {
            requests: self.own.requests,
            lost: self.failed + self.refused,
        }
    }

    const fn siblings(&self, all: Totals) -> Totals {
        all.without(self.before).without(self.own)
    }

    /// Why the endpoint is to be ejected, if it is. It takes at least as many errors as the
    /// settings ask for in a row.
    pub fn verdict(&self, all: Totals, settings: &Ejection) -> Option<EjectionReason> {
        let (own, siblings) = (self.errors(), self.siblings(all));
        let least = u64::from(settings.consecutive_failures);
        if least == 0 || own.lost < least || own.share() <= MORE_OFTEN * siblings.share() {
            return None;
        }
        let together = Totals {
            requests: own.requests + siblings.requests,
            lost: own.lost + siblings.lost,
        };
        let ratio = own.likelihood() + siblings.likelihood() - together.likelihood();
        (ratio >= CERTAIN).then_some(match self.refused > self.failed {
            true => EjectionReason::RefusesMoreOften,
            false => EjectionReason::FailsMoreOften,
        })
    }

    /// Whether it serves requests between its errors. A health check that passes is then no news.
    pub const fn serves_some(&self) -> bool {
        self.served > 0
    }

    /// Its errors and the requests that its siblings lost, in words.
    pub fn describe(&self, all: Totals) -> String {
        let (own, siblings) = (self.errors(), self.siblings(all));
        format!(
            "{} of {} requests, its siblings {} of {}",
            own.lost, own.requests, siblings.lost, siblings.requests
        )
    }

    /// The review of an ejection that begins now. An endpoint that was not compared is taken to
    /// serve nothing.
    pub fn review(&self) -> Review {
        let errors = match self.has_begun() {
            true => self.errors().share(),
            false => 1.0,
        };
        // The siblings' own latency is no measure: it would grow with their queue, from ejection to
        // ejection.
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

/// Checks an ejection by its effect: do the siblings, with the load of the ejected endpoint,
/// still serve clearly better than it did?
#[derive(Debug, Clone, Copy)]
pub struct Review {
    /// The share of requests that they may lose.
    allowed: f64,
    /// An answer that takes longer may have waited in a queue.
    queued: Duration,
    queued_in_a_row: u32,
    /// Requests lost beyond that share. Good times earn no credit.
    excess: f64,
}

impl Review {
    /// Whether the ejected endpoint served requests between its errors.
    pub fn served_some(&self) -> bool {
        self.queued < Duration::MAX
    }

    /// Adds a request of a sibling. Returns whether the ejection still helps.
    ///
    /// Errors come at once and answers late. So the requests that were sent since and are `in_flight`
    /// count as served, unless the ejected endpoint could have served them sooner.
    #[inline]
    pub fn add(&mut self, ending: Ending, in_flight: u64) -> bool {
        let lost = f64::from(u8::from(ending.is_lost()));
        self.excess = (self.excess + lost - self.allowed).max(0.0);
        if let Ending::Served(waited) = ending {
            self.queued_in_a_row = (self.queued_in_a_row + 1) * u32::from(waited > self.queued);
        }
        let expected = if self.served_some() { 0 } else { in_flight };
        self.excess < TOLERATED + self.allowed * expected as f64
            && self.queued_in_a_row < QUEUED_ANSWERS
    }
}
