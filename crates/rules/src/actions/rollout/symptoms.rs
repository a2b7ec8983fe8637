//! Defines the kinds of harm that a rollout looks for.

use super::Counts;
use crate::diagnosis::comparison::{MORE_FAILED, MORE_SLOW, Share};

/// The share of 4xx responses, or of requests that needed failover, must rise by this much to count
/// as harm. The value is large because clients cause 4xx responses themselves, and because a
/// request that fails over is still served.
const WIDE_MARGIN: f64 = 0.1;

/// A kind of harm. Most kinds include the more serious outcomes, so that a change which turns
/// failures into something milder does not count as harmful.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Symptom {
    Unrouted,
    /// The request failed, or the agent rejected it. Failures and rejections are counted together
    /// because, in the same outage, some agents see failures while others already reject requests.
    NotServed,
    /// The request was not served, or got a 4xx response.
    Errors,
    Slow,
    /// The request was not served, or needed a retry or another region.
    Failover,
}

impl Symptom {
    pub(super) const ALL: [Self; 5] = [
        Self::Unrouted,
        Self::NotServed,
        Self::Errors,
        Self::Slow,
        Self::Failover,
    ];

    pub(super) fn share(self, counts: Counts) -> Share {
        let not_served = counts.failed + counts.refused;
        let all = counts.requests;
        let bad = match self {
            Self::Unrouted => counts.unrouted,
            Self::NotServed => not_served,
            Self::Errors => not_served + counts.client_errors,
            Self::Slow => counts.slow,
            Self::Failover => not_served + counts.retried + counts.moved,
        };
        Share {
            bad: bad.min(all),
            all,
        }
    }

    /// Returns the share of requests with this symptom, without the more serious outcomes.
    pub(super) fn own_share(self, counts: Counts) -> Share {
        match self {
            Self::NotServed => self.share(counts),
            _ => self.share(Counts {
                failed: 0.0,
                refused: 0.0,
                ..counts
            }),
        }
    }

    pub(super) fn margin(self) -> f64 {
        match self {
            Self::Unrouted | Self::NotServed => MORE_FAILED,
            Self::Errors | Self::Failover => WIDE_MARGIN,
            Self::Slow => MORE_SLOW,
        }
    }

    /// Returns the strength of the evidence that this symptom is clearly more common in `counts`
    /// than in `reference`.
    pub(super) fn increase(self, counts: Counts, reference: Counts) -> f64 {
        self.share(counts)
            .evidence(self.share(reference), self.margin())
    }

    pub(super) fn in_words(self) -> &'static str {
        match self {
            Self::Unrouted => "matched no route",
            Self::NotServed => "failed or were rejected",
            Self::Errors => "got a 4xx response",
            Self::Slow => "took over three times as long as before",
            Self::Failover => "needed a retry or another region",
        }
    }
}
