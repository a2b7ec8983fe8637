//! Finds the kinds of request that fail at a backend while its other requests are served, so that
//! they can go to another region.
//!
//! A kind is one URL, or the [group](group_of) of all requests with one method on one route. Both
//! are known by a number. An agent runs the rule on its own outcomes, and the control plane runs it
//! on a sample of the [whole fleet's](fleet).

pub mod fleet;
mod rule;

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

pub use self::rule::{Failing, Rule};
use crate::{Seen, Timestamp, shed::ShedKey, traffic::Method};

/// The maximum number of kinds that are moved away from one backend at a time.
pub const MAX_MOVED: usize = 32;

/// The maximum number of failures that are kept as evidence for one backend.
const MAX_FAILURES: usize = 512;

/// How long a failure is kept. This is long enough to collect several failures of a rare URL.
const KEPT_FOR: Duration = Duration::from_secs(60);

/// Returns the number of the kind that consists of all requests with `method` on the route with the
/// key `route`.
pub fn group_of(route: u64, method: Method) -> u32 {
    let salt = ShedKey::of(&[method as u8]).bits();
    ((route ^ salt).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as u32
}

/// How a request ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum End {
    /// The backend served the request in time.
    #[default]
    Served,
    /// The response was slow, or rejected the request as overloaded.
    Troubled,
    /// The request failed.
    Failed,
    /// The request failed, and its agent has moved its URL.
    MovedUrl,
    /// The request failed, and its agent has moved its group.
    MovedGroup,
}

impl End {
    /// Returns the end of the request that the breaker counted as `seen`, if that request has ended.
    pub fn of(seen: Seen) -> Option<Self> {
        let counts = seen.counts;
        (counts.requests > 0).then_some(if counts.failures > 0 {
            Self::Failed
        } else if counts.overloads + counts.slow > 0 {
            Self::Troubled
        } else {
            Self::Served
        })
    }

    /// Returns whether the request failed.
    pub fn is_failure(self) -> bool {
        !matches!(self, Self::Served | Self::Troubled)
    }

    fn is_confirmed(self) -> bool {
        matches!(self, Self::MovedUrl | Self::MovedGroup)
    }
}

/// The outcome of one request at one backend.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Outcome {
    /// The hash of the request's method and path, without identifiers.
    pub url: u64,
    /// The request's [group](group_of), or 0 if it is unknown.
    pub group: u32,
    /// The hash of the last endpoint that the request tried, or 0 if it is unknown.
    pub endpoint: u64,
    /// The hash of the agent's name, or 0 in an agent's own evidence.
    pub agent: u64,
    /// The hash that identifies the client.
    pub client: u64,
    /// How the request ended.
    pub end: End,
}

impl Outcome {
    /// Returns the request's two kinds: its URL and its group.
    pub fn kinds(&self) -> [u64; 2] {
        [self.url, self.group.into()]
    }
}

/// Running counts of the requests that did not fail.
#[derive(Debug, Clone, Copy, Default)]
struct Passed {
    served: u64,
    troubled: u64,
}

impl Passed {
    fn add(&mut self, end: End) {
        self.served += u64::from(end == End::Served);
        self.troubled += u64::from(end == End::Troubled);
    }

    fn without(self, other: Self) -> Self {
        Self {
            served: self.served.saturating_sub(other.served),
            troubled: self.troubled.saturating_sub(other.troubled),
        }
    }
}

/// A failed request, with the running counts at that time. The difference between two such counts
/// tells what was served in between.
#[derive(Debug, Clone, Copy)]
struct Failure {
    outcome: Outcome,
    at: Timestamp,
    all: Passed,
    /// The counts of the request's URL and group.
    own: [Passed; 2],
    /// Whether the failure is evidence against its URL and against its group. It stops being so once
    /// that kind has moved.
    counts: [bool; 2],
}

/// The last two different clients or endpoints that had a request served, each with the number of
/// that request.
#[derive(Debug, Clone, Copy, Default)]
struct LastServed([(u64, u64); 2]);

impl LastServed {
    fn add(&mut self, who: u64, number: u64) {
        if self.0[0].0 != who {
            self.0[1] = self.0[0];
        }
        self.0[0] = (who, number);
    }

    fn has_other(&self, than: u64, after: u64) -> bool {
        let mut last = self.0.iter();
        last.any(|&(who, number)| who != than && number > after)
    }
}

/// One backend's recent failures, and what it has served since. Nothing is counted while there are
/// no failures.
#[derive(Debug, Default)]
pub struct Evidence {
    failures: VecDeque<Failure>,
    /// The running counts of each kind in `failures`, and its number of entries there.
    kinds: BTreeMap<u64, (Passed, usize)>,
    all: Passed,
    clients: LastServed,
    endpoints: LastServed,
}

impl Evidence {
    /// Returns whether there is no recent failure.
    pub fn is_empty(&self) -> bool {
        self.failures.is_empty()
    }

    /// Adds an outcome. The outcomes of kinds that have moved must be left out.
    pub fn add(&mut self, outcome: &Outcome, now: Timestamp) {
        while (self.failures.front()).is_some_and(|oldest| now.since(oldest.at) >= KEPT_FOR) {
            self.drop_oldest();
        }
        if outcome.end.is_failure() {
            self.add_failure(outcome, now);
        } else if !self.is_empty() {
            self.all.add(outcome.end);
            for kind in outcome.kinds() {
                if let Some((passed, _)) = self.kinds.get_mut(&kind) {
                    passed.add(outcome.end);
                }
            }
            if outcome.end == End::Served {
                self.clients.add(outcome.client, self.all.served);
                self.endpoints.add(outcome.endpoint, self.all.served);
            }
        }
    }

    fn add_failure(&mut self, outcome: &Outcome, now: Timestamp) {
        let own = outcome.kinds().map(|kind| {
            let (passed, entries) = self.kinds.entry(kind).or_default();
            *entries += 1;
            *passed
        });
        self.failures.push_back(Failure {
            outcome: *outcome,
            at: now,
            all: self.all,
            own,
            counts: [outcome.end != End::MovedGroup, outcome.end != End::MovedUrl],
        });
        if self.failures.len() > MAX_FAILURES {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        let oldest = self.failures.pop_front();
        for kind in oldest.iter().flat_map(|oldest| oldest.outcome.kinds()) {
            if let Some((_, entries @ 2..)) = self.kinds.get_mut(&kind) {
                *entries -= 1;
            } else {
                self.kinds.remove(&kind);
            }
        }
    }
}

#[cfg(test)]
mod tests;
