//! Adapts the breaker policy during an outage.
//!
//! While another region serves the clients, a breaker stays open for as long as its settings say,
//! unless the [outage may be short](super::short_outage). While clients have no alternative, trial
//! requests are sent much sooner.

use std::{borrow::Cow, time::Duration};

use super::Controller;
use crate::{
    alternatives::Alternatives,
    breaker::{Breaker, Circuit},
    diagnosis::condition::is_down_after,
    evidence::Rule,
    policy::{BreakerPolicy, Mode},
    queue::QueueState,
    rules::{Exception, Mechanism},
    time::Timestamp,
    verdict::FleetView,
    window::Counts,
};

/// The delay before an open breaker first tests the backend for recovery, when no other region can
/// serve the clients.
pub(super) const FIRST_PAUSE: Duration = Duration::from_millis(500);

/// Sets how quickly recovery tests (trial requests) become less frequent when no other region can
/// serve. The delay between tests grows by the outage's duration divided by this number. For
/// example, the delay is 2 s longer after 100 s.
pub(super) const AGE_PARTS: u32 = 50;

/// An outage counts as over once the backend has handled at least `SERVED_REQUESTS` requests within
/// `SERVED_WITHIN`. At most one in `SERVED_REQUESTS` (10 %) of them may have failed or been slow.
const SERVED_REQUESTS: u64 = 10;
const SERVED_WITHIN: Duration = Duration::from_secs(5);

impl Controller {
    /// Returns the breaker policy for the next evaluation, given what the service's other regions
    /// could take and the state of the backend's own `queue`. If those regions cannot replace the
    /// backend, its breaker opens less readily and trial requests are sent sooner.
    pub fn policy_for<'a>(
        &mut self,
        configured: &'a BreakerPolicy,
        others: &Alternatives,
        queue: &QueueState,
        breaker: &Breaker,
        now: Timestamp,
    ) -> Cow<'a, BreakerPolicy> {
        let shut = breaker.circuits().filter_map(|(_, circuit)| match circuit {
            Circuit::Open { since, .. } | Circuit::HalfOpen { since, .. } => Some(*since),
            Circuit::Closed { .. } => None,
        });
        self.down_since = shut.min().map(|since| self.down_since.unwrap_or(since));
        self.configured_failure_rate = configured.failure_rate_threshold;
        let is_alone = others.is_alone() && Exception::NoStandby.is_on();
        self.stall.responded(queue.responded_at.min(now), now);
        let age = self.down_since.map(|since| now.since(since));
        let is_silent = self.stall.is_hung(breaker, now);
        self.slowdown.allow(others, configured);
        if others.write_region.is_some() {
            // An open breaker rejects the writes, so only a region that responds to nobody is too slow.
            let is_down = is_silent
                || is_down_after(self.stall.silent_for(now), queue)
                || (breaker.is_shut_for_slowness() && queue.usual == 0.0);
            self.must_stay_if_slow = !(is_down && others.has_waiting_standby);
            let mut policy = if self.must_stay_if_slow {
                let mut policy = configured.during_outage(true, age.unwrap_or_default());
                policy.to_mut().slow_call_duration = None;
                policy
            } else {
                Cow::Owned(configured.while_hung(breaker))
            };
            policy.to_mut().has_waiting_standby = others.has_waiting_standby;
            if is_silent && breaker.is_shut_for_slowness() {
                policy.to_mut().keep_open_if_slow();
            }
            return policy;
        }
        let is_hung_beside_standby = others.has_standby
            && (is_silent || is_hung(queue, breaker))
            && ((others.replace_if_slow && !is_alone) || Mechanism::HungRegion.decides());
        self.must_stay_if_slow = !others.replace_if_slow && !is_hung_beside_standby;
        if is_alone && is_hung_beside_standby {
            return Cow::Owned(configured.while_hung(breaker));
        }
        let mut policy = configured.during_outage(is_alone, age.unwrap_or_default());
        if others.has_waiting_standby {
            policy.to_mut().has_waiting_standby = true;
        }
        if !is_alone {
            let outage = (self.stall.silence, self.down_since);
            self.short_outage.shorten(&mut policy, breaker, outage, now);
        } else if is_silent && breaker.is_shut_for_slowness() {
            policy.to_mut().keep_open_if_slow();
        }
        policy
    }

    /// Returns whether the requests after `since` would have opened the breaker, if another region could
    /// serve.
    pub(super) fn is_lenient(
        &self,
        view: &FleetView,
        policy: &BreakerPolicy,
        since: Timestamp,
        now: Timestamp,
    ) -> bool {
        let usual = BreakerPolicy {
            failure_rate_threshold: self.configured_failure_rate,
            is_alone: false,
            ..policy.clone()
        };
        let fails = |policy| {
            let outcomes = view.outcomes();
            let from = since.max(now - usual.window);
            Rule::all(policy, view.baseline)
                .iter()
                .any(|rule| rule.score(&outcomes, from).failing)
        };
        fails(&usual) && !fails(policy)
    }
}

/// Returns whether the backend accepts requests but responds to nobody.
///
/// A replica that has never seen a response from the backend trusts a breaker that another replica
/// opened for slow calls. Otherwise the two would keep opening and closing that breaker.
fn is_hung(queue: &QueueState, breaker: &Breaker) -> bool {
    queue.is_hung || (breaker.is_shut_for_slowness() && queue.usual == 0.0)
}

/// Returns whether agents are using the backend successfully again although its fleet-wide breaker
/// is still open. Agents may do so while they cannot reach the control plane. If the fleet has
/// several agents, at least two must be using the backend.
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
    let mut seen = Counts::default();
    let mut agents = 0_u32;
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

impl BreakerPolicy {
    /// Returns the policy for a hung backend whose standby regions are too small
    /// for all of its traffic. This is the policy [without a standby](Self::during_outage), except that
    /// slow calls count, because a backend that serves nobody is no better than a rejection.
    #[must_use]
    pub fn while_hung(&self, breaker: &Breaker) -> Self {
        let mut policy = self.during_outage(true, Duration::ZERO).into_owned();
        // Trials do not run side by side, because each one makes a client wait.
        policy.half_open_max_trials = self.half_open_max_trials;
        if matches!(breaker.fleet, Circuit::Closed { .. }) {
            // Open as readily as beside a large standby.
            policy.is_alone = false;
        } else {
            policy.keep_open_if_slow();
        }
        policy
    }

    /// Without a standby, only an explicit threshold keeps a slow backend's breaker open. Agents
    /// classify calls by the fleet file, so the value has no other effect.
    fn keep_open_if_slow(&mut self) {
        self.slow_call_duration.get_or_insert(self.trial_timeout);
    }

    /// Returns the [active policy](Self::active) for an outage that has lasted `age`. If no other
    /// region can serve (`is_alone`), the default settings are adjusted to detect a recovery
    /// sooner. Settings that the operator made in the fleet's configuration file are never changed.
    pub fn during_outage(&self, is_alone: bool, age: Duration) -> Cow<'_, Self> {
        if !is_alone {
            return Cow::Borrowed(self);
        }
        let mut policy = self.alone();
        if !self.explicit.open_duration {
            policy.open_duration = policy.open_duration.min(FIRST_PAUSE + age / AGE_PARTS);
            policy.max_open_duration = policy.open_duration;
        }
        if !self.explicit.trials {
            policy.half_open_max_trials = Self::SIDE_BY_SIDE;
        }
        // Close the breaker after one successful trial request, unless the operator configured the
        // number of successes or the open duration. Configuring either one suggests that the
        // operator prefers a proven recovery to a quick one.
        if !self.explicit.successes && !self.explicit.open_duration {
            policy.half_open_successes = 1;
        }
        Cow::Owned(policy)
    }
}
