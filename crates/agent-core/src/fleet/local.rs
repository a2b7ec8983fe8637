//! Drives the agent's local breaker, [`fleet_rules::local`]. The breaker's code has no side
//! effects, so this module supplies its random numbers and passes its permissions for trial
//! requests (leases) on to requests.

use std::{sync::Arc, time::Duration};

use fleet_rules::{
    AgentId, BreakerPolicy, Circuit, OutlierCandidate, PopId, Seen, Timestamp, TrialLease,
    breaker::{BreakerEvent, StateName},
    controller::TrialResult,
    ids::NameError,
    local::{LocalBreaker, Situation},
    queue::QueueState,
};

use crate::{
    admit::lease::Lease,
    config::persist::StateDir,
    dice::{random, uniform},
};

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
    pub throttled: bool,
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
    pub(super) breaker: LocalBreaker,
    /// The leases for trial requests, newest last.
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

    /// Returns the newest lease for a trial request.
    pub fn lease(&self) -> Option<&Arc<Lease>> {
        self.leases.last()
    }

    /// Returns whether the breaker needs no evaluation until new requests arrive.
    pub fn is_quiet(&self) -> bool {
        self.breaker.is_quiet()
    }

    /// Replaces the breaker's policy.
    pub fn set_policy(&mut self, policy: &BreakerPolicy) {
        self.configured = Arc::new(policy.clone());
        self.breaker.set_policy(self.configured.clone());
    }

    /// Records request outcomes.
    pub fn record(&mut self, now: Timestamp, seen: Seen) {
        self.breaker.record(now, seen);
    }

    /// See [`LocalBreaker::reset`].
    pub fn reset(&mut self, now: Timestamp) {
        self.breaker.reset(now);
        self.withdraw_ended_leases();
    }

    /// See [`LocalBreaker::rejoined`].
    pub fn rejoined(&mut self) {
        self.breaker.rejoined();
    }

    /// See [`LocalBreaker::left_alone_by_drain`].
    pub(super) fn left_alone_by_drain(&mut self, now: Timestamp) {
        self.breaker.left_alone_by_drain(now);
        self.withdraw_ended_leases();
    }

    /// See [`LocalBreaker::take_over`].
    pub fn take_over(&mut self, fleet: &Circuit, now: Timestamp) {
        self.breaker.take_over(fleet, now);
        self.withdraw_ended_leases();
    }

    /// See [`LocalBreaker::evaluate`].
    pub(super) fn evaluate(
        &mut self,
        moment: &EvaluationInputs<'_>,
        queue: QueueState,
        is_slow_for_fleet: bool,
    ) -> Vec<BreakerEvent> {
        let Identity { agent, pop } = moment.identity;
        let now = moment.now;
        let lease_id = || uuid::Uuid::new_v4().to_string();
        let mut situation = Situation::new(agent, pop, lease_id, uniform());
        situation.retry_after = moment.retry_after;
        situation.throttled = moment.throttled;
        situation.alone = moment.alone;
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

    /// See [`LocalBreaker::is_slow`].
    pub fn is_slow(&self, now: Timestamp) -> bool {
        self.breaker.is_slow(now)
    }

    /// Returns the result of a finished trial, or of a lease that no request claimed in time.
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

    /// Withdraws the leases that the breaker has dropped, so that no request claims them.
    fn withdraw_ended_leases(&mut self) {
        for ended in self
            .leases
            .extract_if(.., |lease| !self.breaker.holds(&lease.id))
        {
            ended.give_back();
        }
    }
}
