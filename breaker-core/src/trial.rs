//! Picks the agent that sends the next trial.

use std::cmp::Reverse;

use crate::{
    breaker::{Breaker, Circuit},
    ids::{AgentId, PopId},
    policy::{BreakerPolicy, Mode},
    time::Timestamp,
};

/// Most leases of one backend at a time.
const MOST_TRIALS: u32 = 100;

impl Breaker {
    /// Circuits that are HALF_OPEN and may grant another lease now; `None` is the fleet's.
    /// Choose an agent with [`choose_trial`]. Each grant is a step of its own; call this again
    /// after it.
    pub fn wants_trial(&self, policy: &BreakerPolicy, now: Timestamp) -> Vec<Option<PopId>> {
        let acting = self.mode(policy) == Mode::Enforce;
        let most = policy.half_open_max_trials.min(MOST_TRIALS);
        let room = self.outstanding(now) < most as usize;
        if !acting || !room {
            return Vec::new();
        }
        self.circuits()
            .filter(|(pop, circuit)| {
                // One at a time in a POP: a failure ends the others, and other POPs' circuits
                // would not wait for them.
                let alone = pop.is_none() || circuit.outstanding(now) == 0;
                let is_half_open = matches!(circuit, Circuit::HalfOpen { .. });
                (alone && circuit.has_room(policy, now))
                    || (is_half_open && policy.tries_side_by_side())
            })
            .map(|(pop, _)| pop.cloned())
            .collect()
    }

    /// Leases that have not run out, of every circuit.
    pub fn outstanding(&self, now: Timestamp) -> usize {
        self.circuits().map(|(_, c)| c.outstanding(now)).sum()
    }
}

impl Circuit {
    fn outstanding(&self, now: Timestamp) -> usize {
        self.leases().iter().filter(|l| l.expires > now).count()
    }

    /// Whether another trial is useful. There are never more leases than missing successes, so
    /// that none is left when the last success closes the circuit.
    fn has_room(&self, policy: &BreakerPolicy, now: Timestamp) -> bool {
        match self {
            Self::HalfOpen { successes, .. } => {
                let missing = policy.half_open_successes.saturating_sub(*successes).max(1);
                self.outstanding(now) < missing as usize
            }
            Self::Closed { .. } | Self::Open { .. } => false,
        }
    }
}

/// An agent that could run a trial.
#[derive(Debug, Clone, PartialEq)]
pub struct TrialCandidate {
    /// The agent.
    pub agent: AgentId,
    /// Its POP.
    pub pop: PopId,
    /// Requests a second it wants to send.
    pub demand: f64,
    /// Of those, idempotent ones.
    pub idempotent: f64,
}

/// Picks the agent for the next trial among those with demand. Preferred are agents without a
/// failed trial since it opened, or with the oldest one, then POPs and agents that have not
/// tried in this round, then idempotent demand. `None` without demand.
pub fn choose_trial<'a>(
    breaker: &Breaker,
    pop: Option<&PopId>,
    candidates: &'a [TrialCandidate],
) -> Option<&'a TrialCandidate> {
    let leases = breaker.circuit(pop)?.leases();
    let is_free =
        |c: &TrialCandidate| c.demand > 0.0 && leases.iter().all(|lease| lease.agent != c.agent);
    choose_among(breaker, pop, candidates, is_free)
}

/// As [`choose_trial`], among the agents that `may_try`. Those without demand come last.
pub(crate) fn choose_among<'a>(
    breaker: &Breaker,
    pop: Option<&PopId>,
    candidates: &'a [TrialCandidate],
    may_try: impl Fn(&TrialCandidate) -> bool,
) -> Option<&'a TrialCandidate> {
    let Circuit::HalfOpen { tried, .. } = breaker.circuit(pop)? else {
        return None;
    };
    // Once for all candidates: there may be thousands.
    let pop_of = |agent: &AgentId| candidates.iter().find(|c| c.agent == *agent);
    let tried_pops: Vec<&PopId> = tried.iter().filter_map(pop_of).map(|c| &c.pop).collect();
    let pop_tries = |pop: &PopId| tried_pops.iter().filter(|tried| **tried == pop).count();
    let failed = &breaker.failed_trials;
    let last_failure = |agent: &AgentId| failed.iter().rposition(|a| a == agent).map(|at| at + 1);
    let last_try = |agent: &AgentId| tried.iter().rposition(|a| a == agent).map(|at| at + 1);
    // Rates as whole millirequests, so that they have an order.
    let rate = |per_second: f64| (per_second * 1000.0) as u64;
    candidates
        .iter()
        .filter(|c| pop.is_none_or(|pop| c.pop == *pop))
        .filter(|c| may_try(c))
        .min_by_key(|c| {
            (
                c.demand <= 0.0,
                last_failure(&c.agent),
                pop_tries(&c.pop),
                last_try(&c.agent),
                Reverse(rate(c.idempotent)),
                Reverse(rate(c.demand)),
                &c.agent,
            )
        })
}
