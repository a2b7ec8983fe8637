//! Moves the reads of a slow write region, if its service lets them [use any region](crate::moves).
//!
//! An open breaker would reject the writes. The breaker therefore stays closed, and agents are told
//! to send the reads elsewhere when slow calls would have opened it.
//!
//! The reads return as soon as the requests that stayed are quick again. A few reads always stay,
//! because a service may have no writes that could show this.

use std::time::Duration;

use crate::{
    alternatives::Alternatives, diagnosis::condition::is_quick, policy::BreakerPolicy,
    time::Timestamp, verdict::FleetView,
};

/// The reads per second that the whole fleet keeps sending to a slow backend, and the largest share
/// of its reads that they may be.
const STAYING_RATE: f64 = 0.5;
const STAYING_SHARE: f64 = 0.05;

/// The instruction to try other regions before a slow backend.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Avoidance {
    /// The share of the requests that stays, from 0 to 1.
    pub staying: f64,
}

/// Whether requests avoid a backend because it is slow.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Slowdown {
    /// The time of the latest slow call, while reads avoid the backend.
    slow_at: Option<Timestamp>,
    /// Whether another region may serve the reads, and would be faster.
    may_move: bool,
    /// The fleet file's `slow_call_duration`.
    threshold: Option<Duration>,
}

impl Slowdown {
    /// Notes whether the reads may move. A threshold in the fleet file needs no faster region.
    pub(super) fn allow(&mut self, others: &Alternatives, configured: &BreakerPolicy) {
        self.threshold = configured.slow_call_duration;
        let are_free = (others.write_region).is_some_and(|setting| !setting.reads_follow_writes());
        self.may_move = are_free && (others.replace_if_slow || self.threshold.is_some());
    }

    /// Returns the policy by which slow calls are judged, or `None` if the reads must stay.
    pub(super) fn policy_of_reads(&self, policy: &BreakerPolicy) -> Option<BreakerPolicy> {
        self.may_move.then(|| BreakerPolicy {
            is_alone: false,
            slow_call_duration: self.threshold,
            ..policy.clone()
        })
    }

    pub(super) const fn end(&mut self) {
        self.slow_at = None;
    }

    /// Starts or ends the move of reads. `would_open` says whether the slow calls would have opened
    /// the breaker of a service whose regions are interchangeable.
    pub(super) fn update(
        &mut self,
        would_open: bool,
        view: &FleetView,
        policy: &BreakerPolicy,
        now: Timestamp,
    ) {
        if self.slow_at.is_none() && !would_open {
            return;
        }
        let all = view.outcomes();
        let slow_at = self.slow_at.max(all.last_slow());
        let remembered = BreakerPolicy::default().open_duration.max(policy.window);
        let is_known = |at: &Timestamp| now.since(*at) < remembered;
        self.slow_at = slow_at.filter(|at| is_known(at) && !is_quick(&all, now));
    }

    /// Returns the instruction for agents, given the requests per second meant for the backend.
    pub(super) fn avoidance(&self, demand: f64) -> Option<Avoidance> {
        self.slow_at.map(|_| Avoidance {
            staying: (STAYING_RATE / demand).min(STAYING_SHARE),
        })
    }
}
