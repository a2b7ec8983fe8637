//! Drives the agent's own breaker, [`breaker_core::local`]: gives it random numbers, and shares its trial
//! lease with the requests.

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

/// The agent and its POP.
#[derive(Debug, Clone)]
pub struct Identity {
    /// This agent.
    pub agent: AgentId,
    /// Its POP.
    pub pop: PopId,
}

impl Identity {
    /// With the given name, else the one of an earlier run, else a new one. Also returns whether the name is still to
    /// be written to the state directory.
    ///
    /// # Errors
    /// No name can be made of the POP's.
    pub fn named(
        given: Option<AgentId>,
        pop: PopId,
        dir: Option<&StateDir>,
    ) -> Result<(Self, bool), NameError> {
        if let Some(agent) = given {
            return Ok((Self { agent, pop }, false));
        }
        // 63 characters at most: a POP's name may take them all.
        let start: String = pop.as_str().chars().take(40).collect();
        let fresh = AgentId::new(&format!("{start}-{:016x}", random()))?;
        let (agent, is_unsaved) = match dir.map(|dir| dir.agent_id(fresh.clone())) {
            Some(Ok(kept)) => (kept, false),
            other => (fresh, other.is_some()),
        };
        Ok((Self { agent, pop }, is_unsaved))
    }
}

/// Inputs of one evaluation.
#[derive(Debug)]
pub struct Moment<'a> {
    /// The agent and its POP.
    pub identity: &'a Identity,
    /// The backend's own Retry-After.
    pub retry_after: Option<Duration>,
    /// Longest time a request takes.
    pub total: Duration,
    /// The service has idempotent requests.
    pub idempotent: bool,
    /// The fleet's decisions are fresh, so its throttle handles overload.
    pub metered: bool,
    /// No other region of the service can serve.
    pub alone: bool,
    /// URLs and callers whose requests fail.
    pub accused: Vec<Accused>,
    /// Now.
    pub now: Timestamp,
}

/// The local breaker of one backend.
#[derive(Debug)]
pub struct Local {
    breaker: LocalBreaker,
    /// The breaker's leases, as requests claim them; the newest last.
    leases: Vec<Arc<Lease>>,
    pub(super) configured: Arc<BreakerPolicy>,
}

impl Local {
    /// A closed breaker without evidence.
    pub fn new(policy: &BreakerPolicy, now: Timestamp) -> Self {
        let configured = Arc::new(policy.clone());
        Self {
            breaker: LocalBreaker::new(configured.clone(), now),
            leases: Vec::new(),
            configured,
        }
    }

    /// The state.
    pub fn circuit(&self) -> &Circuit {
        self.breaker.circuit()
    }

    /// The state's name.
    pub fn state(&self) -> StateName {
        self.circuit().state()
    }

    /// The trial lease that it granted last.
    pub fn lease(&self) -> Option<&Arc<Lease>> {
        self.leases.last()
    }

    /// Nothing is due.
    pub fn is_quiet(&self) -> bool {
        self.breaker.is_quiet()
    }

    /// Applies another policy from now on.
    pub fn set_policy(&mut self, policy: &BreakerPolicy) {
        self.configured = Arc::new(policy.clone());
        self.breaker.set_policy(self.configured.clone());
    }

    /// Adds outcomes.
    pub fn record(&mut self, now: Timestamp, seen: Seen) {
        self.breaker.record(now, seen);
    }

    /// Closes it and drops its evidence, as the fleet decides.
    pub fn reset(&mut self, now: Timestamp) {
        self.breaker.reset(now);
        self.withdraw_ended_leases();
    }

    /// The control plane is back: see [`LocalBreaker::rejoined`].
    pub fn rejoined(&mut self) {
        self.breaker.rejoined();
    }

    /// See [`LocalBreaker::left_alone_by_drain`].
    pub(super) fn left_alone_by_drain(&mut self, now: Timestamp) {
        self.breaker.left_alone_by_drain(now);
        self.withdraw_ended_leases();
    }

    /// Continues the fleet's OPEN or HALF_OPEN circuit after losing the control plane.
    pub fn take_over(&mut self, fleet: &Circuit, now: Timestamp) {
        self.breaker.take_over(fleet, now);
        self.withdraw_ended_leases();
    }

    /// Evaluates evidence, deadlines and trials. Returns what happened.
    pub fn evaluate(&mut self, moment: &Moment<'_>) -> Vec<Happening> {
        self.evaluate_with(moment, Tuning::default(), QueueState::default())
    }

    /// The same for a service whose file has this `tuning`, and a backend with this `queue`.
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

    /// Whether calls have been much slower than usual for a while.
    pub fn is_slow(&self, now: Timestamp) -> bool {
        self.breaker.is_slow(now)
    }

    /// A trial's result, if one has ended. A lease that no request claimed in time is returned.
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
