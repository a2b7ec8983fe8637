//! Handles a slow backend whose service [keeps its writes](crate::moves) in a region that serves them.
//!
//! An open breaker would move the writes too. Slow calls therefore open it only if the backend does
//! not serve: it has responded to nobody for some seconds, or most writes end without a response.
//! Until then the breaker stays closed, and agents are told to send only the reads elsewhere.
//!
//! Clients that give up within a second leave no slow calls, so the breaker cannot open for them. If
//! most writes end that way, agents are told to send the writes elsewhere too.
//!
//! The reads return as soon as the requests that stayed are quick again. A few reads always stay,
//! because a service may have no writes that could show this.

use std::time::Duration;

use crate::{
    policy::BreakerPolicy, queue::QueueState, time::Timestamp, verdict::FleetView, window::Window,
};

/// A backend that has responded to nobody for this long does not serve. A shorter silence may be
/// the start of a slowdown, whose first responses are still to come.
const SILENT_FOR: Duration = Duration::from_millis(4500);

/// A backend that is known to be slow may be silent for this multiple of its extra latency.
const SILENT_LATENCIES: f64 = 2.0;

/// The reads per second that the whole fleet keeps sending to a slow backend, and the largest share
/// of its reads that they may be.
const STAYING_RATE: f64 = 0.5;
const STAYING_SHARE: f64 = 0.05;

/// The latest requests are those of the last second, or this many if there were fewer.
const LATEST_REQUESTS: u64 = 3;
const LATEST_SPAN: Duration = Duration::from_secs(1);

/// Returns whether a slow backend still serves its writes. `silent_for` is the time for which it has
/// responded to nobody.
pub(super) fn serves(queue: &QueueState, silent_for: Duration) -> bool {
    let is_silent =
        silent_for >= SILENT_FOR && silent_for.as_secs_f64() >= SILENT_LATENCIES * queue.slower_by;
    !is_silent && !queue.loses_writes()
}

/// Returns whether most of the latest requests were served in their normal time.
pub(crate) fn is_quick(window: &Window, now: Timestamp) -> bool {
    let (mut requests, mut bad) = (0_u64, 0_u64);
    for (index, seen) in window.seen().rev() {
        let is_recent = now.since(crate::window::slot_start(index)) < LATEST_SPAN;
        if requests >= LATEST_REQUESTS && !is_recent {
            break;
        }
        let counts = seen.as_slow();
        requests = requests.saturating_add(counts.requests);
        bad = bad.saturating_add(counts.slow.max(counts.failures + counts.overloads));
    }
    requests >= LATEST_REQUESTS && bad < requests.div_ceil(2)
}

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
        let slow_at = self.slow_at.max(view.last_slow());
        let all = Window::sum(view.pops.iter().map(|pop| &pop.total));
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
