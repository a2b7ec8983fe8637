//! Tests whether a backend has recovered while its breaker is HALF_OPEN. One agent gets a lease,
//! which is permission to send a trial request. If no agent has requests, health checks are used
//! instead, where configured.
//!
//! Leases are stored with the breaker, so the policy's limit on trials holds even if a process
//! crashes. Each replica grants leases to its own agents. If two replicas grant a lease at once,
//! only one commit succeeds.

use std::time::Duration;

use super::{Observations, Surroundings};
use crate::{
    breaker::{
        Breaker, Circuit, Input, TrialCandidate, TrialLease, TrialOutcome, choose_among,
        choose_trial,
    },
    ids::PopId,
    policy::BreakerPolicy,
    queue::QueueState,
    rules::{Exception, Mechanism},
    time::Timestamp,
};

/// An agent loses its permission (lease) to send a trial request after this long without any
/// request in flight, so that an idle agent does not keep the breaker open.
pub const IDLE_FOR: Duration = Duration::from_secs(5);

/// The combined traffic, in requests per second, that the agents chosen to test a backend for
/// recovery should have. When no other region can serve, more agents are permitted to send a trial
/// request until this rate is reached, so that a trial is sent soon.
const TRIAL_DEMAND: f64 = 3.0;

/// The result of a trial request, with the ID of the permission (lease) under which the request was
/// sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrialResult {
    lease: String,
    pub(crate) outcome: TrialOutcome,
    pub(super) slow: bool,
}

impl TrialResult {
    /// Creates the result of a trial request. `lease` is the ID of the permission under which the
    /// request was sent. `slow` is true if the request took much longer than normal.
    pub const fn new(lease: String, outcome: TrialOutcome, slow: bool) -> Self {
        Self {
            lease,
            outcome,
            slow,
        }
    }

    /// Returns the input for the breaker.
    pub(super) fn input(&self, observed: &Observations<'_>) -> Input<'_> {
        let lease = self.lease.as_str();
        let jitter = observed.jitter;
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

/// Withdraws the permissions (leases) to send a trial request from idle agents, by returning a
/// `Returned` result for each. An unused lease would keep a recovered backend's breaker open until
/// the lease expires.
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

/// Counts a pending trial request as successful once it has waited much longer than this backend's
/// failures take. The backend has evidently accepted the request, so the breaker can close without
/// waiting for the response.
pub(super) fn accepted(
    breaker: &Breaker,
    queue: &QueueState,
    policy: &BreakerPolicy,
    now: Timestamp,
) -> Option<TrialResult> {
    let may_close = policy.tries_side_by_side() && policy.half_open_successes == 1 && !breaker.slow;
    let waited = queue.outlasts_failures.filter(|_| may_close)?;
    // Count a pending request as a successful trial only for the fleet-wide breaker, because the
    // queue statistics do not show which point of presence a request came from.
    let Circuit::HalfOpen { since, leases, .. } = &breaker.fleet else {
        return None;
    };
    // Ignore a pending request that was sent before the breaker became HALF_OPEN, because it cannot
    // be the trial request.
    let lease = leases.first().filter(|_| {
        waited < now.since(*since).as_secs_f64() && Exception::PendingTrial.decides()
    })?;
    let outcome = TrialOutcome::Succeeded;
    Some(TrialResult::new(lease.id.clone(), outcome, false))
}

/// Returns a breaker input that permits one more agent to send a trial request, or `None` if no
/// trial is needed or no agent can send one.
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
        let may_try = |agent: &&TrialCandidate| {
            !(spares
                && around.is_unhealthy_at(&agent.pop)
                && Mechanism::TrialsAwaitChecks.decides())
        };
        let candidates: Vec<_> = candidates.iter().filter(may_try).cloned().collect();
        let chosen = if policy.tries_side_by_side() {
            beside_others(breaker, pop.as_ref(), &candidates, policy, now)?
        } else {
            choose_trial(breaker, pop.as_ref(), &candidates)?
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

/// Chooses an additional agent to send a trial request while other agents still hold permissions
/// (leases) to send one. Returns `None` if the agents with recent leases have enough traffic to
/// send their trials soon. A lease counts as recent for as long as the breaker normally stays open.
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

/// Returns whether to skip agents with failing health checks when choosing who sends a trial
/// request. An agent is skipped if its checks fail for all of the backend's endpoints. Skipping
/// ends after `max_open_duration`, so that a broken health check cannot keep a breaker open
/// forever.
fn spares_unhealthy(circuit: &Circuit, policy: &BreakerPolicy, now: Timestamp) -> bool {
    match circuit {
        Circuit::HalfOpen { since, .. } => {
            now.since(*since) < policy.max_open_duration.max(policy.open_duration)
        }
        Circuit::Open { .. } | Circuit::Closed { .. } => true,
    }
}

/// Returns a breaker input that counts the last successful health check as a trial request, or
/// `None` if no check has succeeded.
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
