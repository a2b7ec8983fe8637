//! Handles a slow backend whose service [keeps its writes](crate::moves) in a region that serves them.
//!
//! An open breaker would move the writes too. Slow calls therefore open it only if the backend is
//! [down](crate::diagnosis::condition::Condition::Down).
//! Until then the breaker stays closed, and agents are told to send only the reads elsewhere.
//!
//! Clients that give up within a second leave no slow calls, so the breaker cannot open for them. If
//! most writes end that way, agents are told to send the writes elsewhere too.
//!
//! The reads return as soon as the requests that stayed are quick again. A few reads always stay,
//! because a service may have no writes that could show this.

use crate::{
    diagnosis::condition::is_quick, policy::BreakerPolicy, time::Timestamp, verdict::FleetView,
};

/// The reads per second that the whole fleet keeps sending to a slow backend, and the largest share
/// of its reads that they may be.
const STAYING_RATE: f64 = 0.5;
const STAYING_SHARE: f64 = 0.05;

/// The instruction to try other regions before a slow backend.
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
pub struct Avoidance {
    /// The share of the requests that stays, from 0 to 1.
    pub staying: f64,
    /// Whether writes move too, because the backend does not serve them.
    pub with_writes: bool,
}

/// Whether requests avoid a backend because it is slow.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Slowdown {
    /// The time of the latest slow call, while reads avoid the backend.
    slow_at: Option<Timestamp>,
    pub(super) with_writes: bool,
}

impl Slowdown {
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
        let is_known = |at: &Timestamp| now.since(*at) < policy.open_duration.max(policy.window);
        self.slow_at = slow_at.filter(|at| is_known(at) && !is_quick(&all, now));
    }

    /// Returns the instruction for agents, given the requests per second meant for the backend.
    pub(super) fn avoidance(&self, demand: f64) -> Option<Avoidance> {
        (self.slow_at.is_some() || self.with_writes).then(|| Avoidance {
            staying: (STAYING_RATE / demand).min(STAYING_SHARE),
            with_writes: self.with_writes,
        })
    }
}
