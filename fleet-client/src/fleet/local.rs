//! Drives the agent's local breaker, [`breaker_core::local`]. The breaker's code has no side
//! effects, so this module supplies its random numbers and passes its permissions for trial
//! requests (leases) on to requests.

use std::{sync::Arc, time::Duration};

use breaker_core::{
    AgentId, BreakerPolicy, Circuit, OutlierCandidate, PopId, Seen, Timestamp, TrialLease, Tuning,
    alternatives::Alternatives,
    breaker::{BreakerEvent, StateName},
    controller::TrialResult,
    ids::NameError,
    local::{LocalBreaker, Situation},
    queue::QueueState,
};

use crate::{
    admit::lease::Lease,
    config::state_dir::StateDir,
    dice::{random, uniform},
};

#[doc(hidden)]
pub use crate::released::fleet_local::*;

/// An agent's name and POP.
#[derive(Debug, Clone)]
pub struct Identity {
    /// The agent's name.
    pub agent: AgentId,
    /// The POP that the agent belongs to.
    pub pop: PopId,
}

impl Identity {
    /// Creates the agent's identity. The name is the first available of: `given`, the name saved in
    /// `dir`, a newly generated name. The returned flag is `true` if the name still has to be saved
    /// to the state directory.
    ///
    /// # Errors
    /// Fails if no valid agent name can be generated from the POP's name.
    pub fn named(
        given: Option<AgentId>,
        pop: PopId,
        dir: Option<&StateDir>,
    ) -> Result<(Self, bool), NameError> {
        if let Some(agent) = given {
            return Ok((Self { agent, pop }, false));
        }
        // A generated agent name is the POP's name plus a random suffix. Truncate the POP's name,
        // because it may already use all 63 characters that an agent name can have.
        let start: String = pop.as_str().chars().take(40).collect();
        let fresh = AgentId::new(&format!("{start}-{:016x}", random()))?;
        let (agent, is_unsaved) = match dir.map(|dir| dir.agent_id(fresh.clone())) {
            Some(Ok(kept)) => (kept, false),
            other => (fresh, other.is_some()),
        };
        Ok((Self { agent, pop }, is_unsaved))
    }
}

/// The inputs of one evaluation of the local breaker.
#[derive(Debug)]
pub struct EvaluationInputs<'a> {
    /// This agent's name and POP.
    pub identity: &'a Identity,
    /// The latest Retry-After that the backend sent, if any.
    pub retry_after: Option<Duration>,
    /// The service's total timeout, which is the longest that a request can take.
    pub total: Duration,
    /// Whether the service has recently had reads. If so, those are preferred as
    /// trial requests, which test whether the backend has recovered.
    pub idempotent: bool,
    /// Whether the control plane's decisions are up to date. If so, the local breaker leaves
    /// overload to the control plane's throttle.
    pub metered: bool,
    /// Whether no other region of the service can take this backend's requests.
    pub alone: bool,
    /// The URLs, clients and endpoints whose requests are failing, so that the breaker can evaluate
    /// the backend without the worst offender.
    pub accused: Vec<OutlierCandidate>,
    /// The current time.
    pub now: Timestamp,
}

/// The local breaker of one backend.
#[derive(Debug)]
pub struct Local {
    breaker: LocalBreaker,
    /// The leases that the local breaker has granted, newest last. A request claims a lease to
    /// become the trial that tests whether the backend has recovered.
    leases: Vec<Arc<Lease>>,
    pub(super) configured: Arc<BreakerPolicy>,
}

impl Local {
    /// Creates a closed breaker with no recorded outcomes.
    pub fn new(policy: &BreakerPolicy, now: Timestamp) -> Self {
        let configured = Arc::new(policy.clone());
        Self {
            breaker: LocalBreaker::new(configured.clone(), now),
            leases: Vec::new(),
            configured,
        }
    }

    /// Returns the breaker's state.
    pub fn circuit(&self) -> &Circuit {
        self.breaker.circuit()
    }

    /// Returns the name of the breaker's state.
    pub fn state(&self) -> StateName {
        self.circuit().state()
    }

    /// Returns the local breaker's most recent permission (lease) to send a trial request, which
    /// tests whether the backend has recovered.
    pub fn lease(&self) -> Option<&Arc<Lease>> {
        self.leases.last()
    }

    /// Returns whether the local breaker is idle, so that the background task can skip evaluating
    /// it until new requests arrive.
    pub fn is_quiet(&self) -> bool {
        self.breaker.is_quiet()
    }

    /// Replaces the breaker's policy.
    pub fn set_policy(&mut self, policy: &BreakerPolicy) {
        self.configured = Arc::new(policy.clone());
        self.breaker.set_policy(self.configured.clone());
    }

    /// Adds request outcomes to the statistics from which the local breaker decides whether to
    /// open.
    pub fn record(&mut self, now: Timestamp, seen: Seen) {
        self.breaker.record(now, seen);
    }

    /// Closes the local breaker and discards its recorded outcomes. This is called when the control
    /// plane's decision applies instead.
    pub fn reset(&mut self, now: Timestamp) {
        self.breaker.reset(now);
        self.withdraw_ended_leases();
    }

    /// Notifies the breaker that the control plane is reachable again. See
    /// [`LocalBreaker::rejoined`].
    pub fn rejoined(&mut self) {
        self.breaker.rejoined();
    }

    /// See [`LocalBreaker::set_alternatives`].
    pub(super) const fn set_alternatives(&mut self, others: &Alternatives) {
        self.breaker.set_alternatives(others);
    }

    /// Notifies the local breaker that this backend no longer has an alternative region, because an
    /// operator has drained that region. See [`LocalBreaker::left_alone_by_drain`].
    pub(super) fn left_alone_by_drain(&mut self, now: Timestamp) {
        self.breaker.left_alone_by_drain(now);
        self.withdraw_ended_leases();
    }

    /// Puts the local breaker into the OPEN or HALF_OPEN state of the fleet's breaker, so that the
    /// backend stays protected after the agent loses the control plane.
    pub fn take_over(&mut self, fleet: &Circuit, now: Timestamp) {
        self.breaker.take_over(fleet, now);
        self.withdraw_ended_leases();
    }

    /// Advances the local breaker, based on recent request outcomes, expired timers and finished
    /// trial requests. Returns the resulting events, such as state changes.
    pub fn evaluate(&mut self, moment: &EvaluationInputs<'_>) -> Vec<BreakerEvent> {
        self.evaluate_with(moment, Tuning::default(), QueueState::default(), false)
    }

    /// Advances the local breaker and returns the resulting events, such as state changes. Unlike
    /// `evaluate`, it also considers the service's `tuning`, the backend's `queue`, and whether the
    /// control plane finds the backend slow.
    pub(super) fn evaluate_with(
        &mut self,
        moment: &EvaluationInputs<'_>,
        tuning: Tuning,
        queue: QueueState,
        is_slow_for_fleet: bool,
    ) -> Vec<BreakerEvent> {
        let Identity { agent, pop } = moment.identity;
        let now = moment.now;
        let lease_id = || uuid::Uuid::new_v4().to_string();
        let mut situation = Situation::new(agent, pop, lease_id, uniform());
        situation.retry_after = moment.retry_after;
        situation.metered = moment.metered;
        situation.alone = moment.alone;
        situation.tuning = tuning;
        situation.queue = queue;
        situation.is_slow_for_fleet = is_slow_for_fleet;
        situation.accused = &moment.accused;
        let trial = self.ended_trial(now);
        let happenings = self.breaker.evaluate(&situation, trial, now);
        self.withdraw_ended_leases();
        let is_new = |granted: &&TrialLease| self.leases.iter().all(|lease| lease.id != granted.id);
        if let Some(granted) = self.breaker.lease().filter(is_new) {
            let id = granted.id.clone();
            let expires_in = now.until(granted.expires);
            let lease = Lease::new(id, now, expires_in, moment.total, moment.idempotent);
            self.leases.push(Arc::new(lease));
        }
        happenings
    }

    /// Returns how far back the local breaker looks at request outcomes. With little traffic, this
    /// can be longer than the configured window. See [`LocalBreaker::reach`].
    pub(super) fn reach(&self, now: Timestamp) -> Duration {
        self.breaker.reach(now)
    }

    /// Returns whether the local breaker's recent request outcomes show that the backend is
    /// failing. See [`LocalBreaker::is_failing`].
    pub(super) fn is_failing(&self, now: Timestamp) -> bool {
        self.breaker.is_failing(now)
    }

    /// Returns whether the backend's responses have been much slower than its baseline latency for
    /// a while.
    pub fn is_slow(&self, now: Timestamp) -> bool {
        self.breaker.is_slow(now)
    }

    /// See [`LocalBreaker::is_quick`].
    pub(super) fn is_quick(&self, now: Timestamp) -> bool {
        self.breaker.is_quick(now)
    }

    /// See [`LocalBreaker::forget_slow_calls`].
    pub(super) const fn forget_slow_calls(&mut self, now: Timestamp) {
        self.breaker.forget_slow_calls(now);
    }

    /// Returns the result of a finished trial request, if there is one. A trial that no request
    /// started before its deadline is reported as returned unused.
    fn ended_trial(&self, now: Timestamp) -> Option<TrialResult> {
        self.leases.iter().find_map(|lease| {
            if now >= lease.claim_until {
                lease.give_back();
            }
            let outcome = lease.outcome()?;
            Some(TrialResult::new(
                lease.id.clone(),
                outcome,
                lease.was_slow(),
            ))
        })
    }

    /// Withdraws the permissions for trial requests (leases) that the local breaker has dropped, so
    /// that no request can still use them.
    fn withdraw_ended_leases(&mut self) {
        for ended in self
            .leases
            .extract_if(.., |lease| !self.breaker.holds(&lease.id))
        {
            ended.give_back();
        }
    }
}
