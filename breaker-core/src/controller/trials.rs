//! How a HALF_OPEN circuit is tried: by a leased request, by health checks where there is no request,
//! or not at all where there is neither.
//!
//! Leases are part of the committed breaker, so the policy's limit holds whatever crashes. Each
//! replica grants them to its own agents, and one commit wins.

use std::time::Duration;

use super::{Observations, Surroundings};
use crate::{
    breaker::{Breaker, Circuit, Input, TrialCandidate, TrialLease, TrialOutcome, choose_trial},
    ids::PopId,
    policy::BreakerPolicy,
    queue::QueueState,
    time::Timestamp,
    trial::choose_among,
};

/// Time with no request in flight after which an agent loses its lease.
pub const IDLE_FOR: Duration = Duration::from_secs(5);

/// Requests a second of the agents that hold leases while callers wait for a recovery.
const TRIAL_DEMAND: f64 = 3.0;

/// How a trial ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrialResult {
    lease: String,
    pub(crate) outcome: TrialOutcome,
    slow: bool,
}

impl TrialResult {
    /// The result for the lease with this id. `slow`: it took much longer than usual.
    pub const fn new(lease: String, outcome: TrialOutcome, slow: bool) -> Self {
        Self {
            lease,
            outcome,
            slow,
        }
    }

    pub(super) fn input(&self, observed: &Observations<'_>) -> Input<'_> {
        let (lease, jitter) = (self.lease.as_str(), observed.jitter);
        match self.outcome {
            TrialOutcome::Succeeded if self.slow => Input::SlowTrial { lease, jitter },
            outcome => Input::Trial {
                lease,
                outcome,
                retry_after: observed.believed_retry_after(),
                jitter,
            },
        }
    }
}

/// Takes leases back from agents that do not use them, which would keep a recovered backend open
/// until the lease expires.
pub(super) fn unused_leases(
    breaker: &Breaker,
    around: &impl Surroundings,
    policy: &BreakerPolicy,
) -> Vec<TrialResult> {
    let is_unused = |lease: &&TrialLease| {
        let granted = lease.expires - policy.trial_timeout;
        around.idle_for(&lease.agent, granted) >= IDLE_FOR
    };
    let returned =
        |lease: &TrialLease| TrialResult::new(lease.id.clone(), TrialOutcome::Returned, false);
    let leases = breaker.circuits().flat_map(|(_, circuit)| circuit.leases());
    leases.filter(is_unused).map(returned).collect()
}

/// A trial that has waited much longer than failures take was accepted. While callers are refused,
/// they need not wait for its answer.
pub(super) fn accepted(
    breaker: &Breaker,
    queue: &QueueState,
    policy: &BreakerPolicy,
    now: Timestamp,
) -> Option<TrialResult> {
    let may_close = policy.tries_side_by_side() && policy.half_open_successes == 1 && !breaker.slow;
    let waited = queue.outlasts_failures.filter(|_| may_close)?;
    // The queue does not show which POP a request is from.
    let Circuit::HalfOpen { since, leases, .. } = &breaker.fleet else {
        return None;
    };
    // An older request was sent before the breaker opened.
    let lease = leases
        .first()
        .filter(|_| waited < now.since(*since).as_secs_f64())?;
    let outcome = TrialOutcome::Succeeded;
    Some(TrialResult::new(lease.id.clone(), outcome, false))
}

/// One more lease, if a circuit wants a trial and an agent can send it.
pub(super) fn grant(
    breaker: &Breaker,
    around: &impl Surroundings,
    policy: &BreakerPolicy,
    now: Timestamp,
) -> Option<Input<'static>> {
    let circuits = breaker.wants_trial(policy, now);
    if circuits.is_empty() {
        return None;
    }
    let candidates = around.trial_candidates(now);
    circuits.into_iter().find_map(|pop| {
        let spares = spares_unhealthy(breaker.circuit(pop.as_ref())?, policy, now);
        let may_try = |agent: &&TrialCandidate| !(spares && around.is_unhealthy_at(&agent.pop));
        let candidates: Vec<_> = candidates.iter().filter(may_try).cloned().collect();
        let chosen = match policy.tries_side_by_side() {
            true => beside_others(breaker, pop.as_ref(), &candidates, policy, now)?,
            false => choose_trial(breaker, pop.as_ref(), &candidates)?,
        };
        let lease = TrialLease {
            id: around.lease_id(),
            agent: chosen.agent.clone(),
            pop: chosen.pop.clone(),
            expires: now + policy.trial_timeout,
        };
        Some(Input::Grant { pop, lease })
    })
}

/// The agent for one more trial, if the leases that are out have taken a whole pause without a
/// result, or if their agents see too few requests to use them soon.
fn beside_others<'a>(
    breaker: &Breaker,
    pop: Option<&PopId>,
    candidates: &'a [TrialCandidate],
    policy: &BreakerPolicy,
    now: Timestamp,
) -> Option<&'a TrialCandidate> {
    let pause = policy.open_duration.min(policy.when_alone.open_duration);
    let is_recent = |lease: &&TrialLease| now.since(lease.expires - policy.trial_timeout) < pause;
    let recent = Vec::from_iter(breaker.circuit(pop)?.leases().iter().filter(is_recent));
    let holds = |c: &TrialCandidate| recent.iter().any(|lease| lease.agent == c.agent);
    let demand: f64 = candidates
        .iter()
        .filter(|c| holds(c))
        .map(|c| c.demand)
        .sum();
    (demand < TRIAL_DEMAND).then(|| choose_among(breaker, pop, candidates, |c| !holds(c)))?
}

/// Whether agents for which all endpoints are unhealthy are spared a trial. After the longest open
/// period they are not, so that a broken check does not keep a backend open for ever.
fn spares_unhealthy(circuit: &Circuit, policy: &BreakerPolicy, now: Timestamp) -> bool {
    match circuit {
        Circuit::HalfOpen { since, .. } => now.since(*since) < policy.max_open_duration,
        Circuit::Open { .. } | Circuit::Closed { .. } => true,
    }
}

/// A circuit's last successful probe, as a trial.
pub(super) fn probe_as_trial(
    pop: Option<PopId>,
    interval: Duration,
    around: &impl Surroundings,
) -> Option<Input<'static>> {
    Some(Input::Probe {
        succeeded: around.probe_succeeded(pop.as_ref())?,
        pop,
        interval,
    })
}
