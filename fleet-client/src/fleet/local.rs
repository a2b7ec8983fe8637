//! Drives the agent's local breaker, [`breaker_core::local`]. That code is pure, so this module
//! supplies its random numbers and makes its trial lease available to requests.

use std::{sync::Arc, time::Duration};

use breaker_core::{
    Accused, AgentId, BreakerPolicy, Circuit, PopId, Seen, Timestamp, TrialLease, Tuning,
    breaker::{Happening, StateName},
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

/// An agent's name and POP.
#[derive(Debug, Clone)]
pub struct Identity {
    /// The agent's name.
    pub agent: AgentId,
    /// The POP that the agent belongs to.
    pub pop: PopId,
}

impl Identity {
    /// Creates an identity with the given name, or else the saved name, or else a newly generated
    /// one. Also returns whether the name still has to be saved to the state directory.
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
        // Truncate the POP's name to leave room for the suffix. An agent name may have at most 63
        // characters, and the POP's name alone can be that long.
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
pub struct Moment<'a> {
    /// This agent's name and POP.
    pub identity: &'a Identity,
    /// The latest Retry-After that the backend sent, if any.
    pub retry_after: Option<Duration>,
    /// The service's total timeout, which is the longest that a request can take.
    pub total: Duration,
    /// Whether the service has recently had idempotent requests.
    pub idempotent: bool,
    /// Whether the control plane's decisions are up to date. If so, the local breaker leaves
    /// overload to the control plane's throttle.
    pub metered: bool,
    /// Whether no other region of the service can take this backend's requests.
    pub alone: bool,
    /// The URLs and clients whose requests are failing.
    pub accused: Vec<Accused>,
    /// The current time.
    pub now: Timestamp,
}

/// The local breaker of one backend.
#[derive(Debug)]
pub struct Local {
    breaker: LocalBreaker,
    /// The breaker's trial leases in the form that requests claim, with the newest last.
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

    /// Returns the trial lease that the breaker granted most recently.
    pub fn lease(&self) -> Option<&Arc<Lease>> {
        self.leases.last()
    }

    /// Returns whether the breaker has nothing to evaluate.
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

    /// Notifies the breaker that a drain has left the backend without an alternative region. See
    /// [`LocalBreaker::left_alone_by_drain`].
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

    /// Evaluates the recorded outcomes, deadlines and trials, and returns the resulting events.
    pub fn evaluate(&mut self, moment: &Moment<'_>) -> Vec<Happening> {
        self.evaluate_with(moment, Tuning::default(), QueueState::default())
    }

    /// Like `evaluate`, but also takes the service's `tuning` and the state of the backend's
    /// `queue` into account.
    pub(super) fn evaluate_with(
        &mut self,
        moment: &Moment<'_>,
        tuning: Tuning,
        queue: QueueState,
    ) -> Vec<Happening> {
        let (Identity { agent, pop }, now) = (moment.identity, moment.now);
        let lease_id = || uuid::Uuid::new_v4().to_string();
        let mut situation = Situation::new(agent, pop, lease_id, uniform());
        situation.retry_after = moment.retry_after;
        situation.metered = moment.metered;
        situation.alone = moment.alone;
        situation.tuning = tuning;
        situation.queue = queue;
        situation.accused = &moment.accused;
        let trial = self.ended_trial(now);
        let happenings = self.breaker.evaluate(&situation, trial, now);
        self.withdraw_ended_leases();
        let is_new = |granted: &&TrialLease| self.leases.iter().all(|lease| lease.id != granted.id);
        if let Some(granted) = self.breaker.lease().filter(is_new) {
            let (id, expires_in) = (granted.id.clone(), now.until(granted.expires));
            let lease = Lease::new(id, now, expires_in, moment.total, moment.idempotent);
            self.leases.push(Arc::new(lease));
        }
        happenings
    }

    /// See [`LocalBreaker::reach`].
    pub(super) fn reach(&self, now: Timestamp) -> Duration {
        self.breaker.reach(now)
    }

    /// See [`LocalBreaker::is_failing`].
    pub(super) fn is_failing(&self, now: Timestamp) -> bool {
        self.breaker.is_failing(now)
    }

    /// Returns whether calls have been much slower than the baseline for a while.
    pub fn is_slow(&self, now: Timestamp) -> bool {
        self.breaker.is_slow(now)
    }

    /// Returns the result of a finished trial, if there is one. A lease that no request claimed in
    /// time is given back.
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

    /// Keeps requests from claiming leases that the breaker no longer holds.
    fn withdraw_ended_leases(&mut self) {
        for ended in self
            .leases
            .extract_if(.., |lease| !self.breaker.holds(&lease.id))
        {
            ended.give_back();
        }
    }
}
