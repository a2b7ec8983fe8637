//! The policy in force. While another region serves its callers, a backend stays open as long as its
//! settings say. While they are refused or late, it is tried soon.

use std::{borrow::Cow, time::Duration};

use super::Controller;
use crate::{
    breaker::{Breaker, Circuit},
    policy::{BreakerPolicy, Mode, Tuning},
    time::Timestamp,
    vantage::FleetView,
    window::Counts,
};

/// The pause before the first trial.
const FIRST_PAUSE: Duration = Duration::from_millis(500);

/// The pause between two trials grows by one part in so many of the outage's age.
const AGE_PARTS: u32 = 50;

/// Requests that open a backend again which has just served a trial. One that fails 60 % of its
/// requests fails eight in a row every few seconds, and its callers gain nothing by an opening.
const RELAPSE_VOLUME: u32 = 32;

/// So many requests within this time, with one bad one in so many at most, show that an outage is over.
const SERVED_REQUESTS: u64 = 10;
const SERVED_WITHIN: Duration = Duration::from_secs(5);

impl Controller {
    /// The policy for the next look. `is_alone`: see [`is_alone`](crate::health::is_alone).
    pub fn policy<'a>(
        &mut self,
        (configured, tuning): (&'a BreakerPolicy, Tuning),
        is_alone: bool,
        breaker: &Breaker,
        now: Timestamp,
    ) -> Cow<'a, BreakerPolicy> {
        let shut = breaker.circuits().filter_map(|(_, circuit)| match circuit {
            Circuit::Open { since, .. } | Circuit::HalfOpen { since, .. } => Some(*since),
            Circuit::Closed { .. } => None,
        });
        self.down_since = shut.min().map(|since| self.down_since.unwrap_or(since));
        let age = self.down_since.map(|since| now.since(since));
        let mut policy = configured.during_outage(tuning, is_alone, age.unwrap_or_default());
        let is_unproven = breaker.circuits().any(|(_, circuit)| is_unproven(circuit));
        if is_alone && is_unproven && !tuning.fixed_volume {
            policy.to_mut().min_request_volume = RELAPSE_VOLUME;
        }
        policy
    }
}

/// Whether agents that went on by themselves have returned to a backend that is still shut for the fleet,
/// and are served there. One of several agents does not show that.
pub(super) fn is_over_for_agents(
    breaker: &Breaker,
    view: &FleetView,
    policy: &BreakerPolicy,
    now: Timestamp,
) -> bool {
    let (Circuit::Open { since, .. } | Circuit::HalfOpen { since, .. }) = breaker.fleet else {
        return false;
    };
    let from = now - SERVED_WITHIN;
    let (mut seen, mut agents) = (Counts::default(), 0_u32);
    for pop in &view.pops {
        seen += pop.total.total_since(from);
        agents = agents.saturating_add(pop.agents);
    }
    let bad = seen.failures.saturating_add(seen.overloads).max(seen.slow);
    breaker.mode(policy) == Mode::Enforce
        && since < from
        && agents >= view.agents_known.min(2)
        && seen.requests >= SERVED_REQUESTS
        && bad <= seen.requests / SERVED_REQUESTS
}

/// Whether it has closed, and requests have been failing ever since.
fn is_unproven(circuit: &Circuit) -> bool {
    matches!(circuit, Circuit::Closed { trips: 1.., served, .. } if served.is_zero())
}

impl BreakerPolicy {
    /// The policy [in force](Self::in_force) for an outage of this age. What the file sets stays.
    pub fn during_outage(&self, tuning: Tuning, is_alone: bool, age: Duration) -> Cow<'_, Self> {
        if !is_alone {
            return Cow::Borrowed(self);
        }
        let mut policy = self.alone();
        if !tuning.fixed_open_duration {
            policy.open_duration = policy.open_duration.min(FIRST_PAUSE + age / AGE_PARTS);
            policy.max_open_duration = policy.open_duration;
        }
        if !tuning.fixed_trials {
            policy.half_open_max_trials = Self::SIDE_BY_SIDE;
        }
        // An owner who sets the pause prefers a proven recovery to a quick one.
        if !tuning.fixed_successes && !tuning.fixed_open_duration {
            policy.half_open_successes = 1;
        }
        Cow::Owned(policy)
    }
}
