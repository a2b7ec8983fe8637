//! Chooses the agent that sends the next trial request. Trials rotate among agents and POPs, so
//! that one broken network path cannot keep a breaker open.

use std::cmp::Reverse;

use crate::{
    breaker::{Breaker, Circuit},
    ids::{AgentId, PopId},
    policy::{BreakerPolicy, Mode},
    time::Timestamp,
};

/// A hard cap on the trial requests that may be outstanding at once for one backend. It applies
/// even if the breaker policy allows more.
const MOST_TRIALS: u32 = 100;

impl Breaker {
    /// Returns where the breaker is HALF_OPEN and can take another trial request now. Each entry is
    /// a POP, or `None` for the whole fleet.
    ///
    /// Choose the agent for a trial with [`choose_trial`]. Call this again after granting each
    /// trial, because every grant changes the breaker's state.
    pub fn wants_trial(&self, policy: &BreakerPolicy, now: Timestamp) -> Vec<Option<PopId>> {
        let acting = self.mode(policy) == Mode::Enforce;
        let most = policy.half_open_max_trials.min(MOST_TRIALS);
        let room = self.outstanding(now) < most as usize;
        if !acting || !room {
            return Vec::new();
        }
        self.circuits()
            .filter(|(pop, circuit)| {
                // Allow only one trial request at a time for a breaker that opened for a single
                // POP. If one of several trials failed, that POP's breaker would reopen and forget
                // the remaining trials. Other POPs could then start trials while the forgotten ones
                // were still in flight.
                let alone = pop.is_none() || circuit.outstanding(now) == 0;
                let is_half_open = matches!(circuit, Circuit::HalfOpen { .. });
                (alone && circuit.has_room(policy, now))
                    || (is_half_open && policy.tries_side_by_side())
            })
            .map(|(pop, _)| pop.cloned())
            .collect()
    }

    /// Returns the number of trial requests that have been granted and have not ended or expired,
    /// fleet-wide and at all POPs.
    pub fn outstanding(&self, now: Timestamp) -> usize {
        self.circuits().map(|(_, c)| c.outstanding(now)).sum()
    }
}

impl Circuit {
    fn outstanding(&self, now: Timestamp) -> usize {
        self.leases().iter().filter(|l| l.expires > now).count()
    }

    /// Returns whether this HALF_OPEN breaker needs another trial request. A trial is needed only
    /// while fewer trials are outstanding than the breaker needs successes to close. As a result,
    /// no trial is still in flight when the breaker closes.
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

/// An agent that could send a trial request.
#[derive(Debug, Clone, PartialEq)]
pub struct TrialCandidate {
    /// The agent's name.
    pub agent: AgentId,
    /// The POP that the agent belongs to.
    pub pop: PopId,
    /// The requests per second that the agent wants to send to the backend.
    pub demand: f64,
    /// The part of `demand` that consists of idempotent requests, per second.
    pub idempotent: f64,
}

/// Picks the agent for the next trial request, or returns `None` if no agent has requests for the
/// backend. The preferences are, in order:
///
/// 1. Agents with no failed trial since the breaker opened, or else the agent whose trial failed
///    longest ago.
/// 2. POPs, and then agents, that have not had a trial since the breaker became HALF_OPEN.
/// 3. Agents with more idempotent requests.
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

/// Picks the agent for the next trial request like [`choose_trial`], but only among the candidates
/// for which `may_try` returns true. Agents with no requests for the backend are chosen last.
pub(crate) fn choose_among<'a>(
    breaker: &Breaker,
    pop: Option<&PopId>,
    candidates: &'a [TrialCandidate],
    may_try: impl Fn(&TrialCandidate) -> bool,
) -> Option<&'a TrialCandidate> {
    let Circuit::HalfOpen { tried, .. } = breaker.circuit(pop)? else {
        return None;
    };
    // Look up the POPs of earlier trials once, because there may be thousands of candidates.
    let pop_of = |agent: &AgentId| candidates.iter().find(|c| c.agent == *agent);
    let tried_pops: Vec<&PopId> = tried.iter().filter_map(pop_of).map(|c| &c.pop).collect();
    let pop_tries = |pop: &PopId| tried_pops.iter().filter(|tried| **tried == pop).count();
    let failed = &breaker.failed_trials;
    let last_failure = |agent: &AgentId| failed.iter().rposition(|a| a == agent).map(|at| at + 1);
    let last_try = |agent: &AgentId| tried.iter().rposition(|a| a == agent).map(|at| at + 1);
    // Convert rates to integer thousandths, because floats do not implement `Ord`.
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
