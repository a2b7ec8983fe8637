//! The agent's own breaker: the fleet's state machine with this agent's outcomes only. It acts
//! where the fleet cannot: without a control plane, or when only this agent's path is broken.

use std::{sync::Arc, time::Duration};

use crate::{admit::lease::Lease, dice::uniform};
use breaker_core::{
    Accused, AgentId, Breaker, BreakerPolicy, Circuit, FleetView, PopId, PopView, Seen, Timestamp,
    TrialLease, Window,
    breaker::{Happening, Input, StateName, TrialOutcome},
    evidence::{Baseline, Rule, TripReason},
    vantage::judge,
};

/// Calls must be slow for this long before other regions are tried first. The fleet has more
/// evidence and decides sooner.
const SLOW_FOR: Duration = Duration::from_secs(4);

/// The agent and its POP.
#[derive(Debug, Clone)]
pub struct Identity {
    /// This agent.
    pub agent: AgentId,
    /// Its POP.
    pub pop: PopId,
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
    /// No other region of the service takes requests.
    pub alone: bool,
    /// URLs and callers whose requests fail.
    pub accused: Vec<Accused>,
    /// Now.
    pub now: Timestamp,
}

/// The local breaker of one backend.
#[derive(Debug)]
pub struct Local {
    breaker: Breaker,
    window: Window,
    lease: Option<Arc<Lease>>,
    /// The policy in force; a different one while no other region admits requests.
    policy: Arc<BreakerPolicy>,
    pub(super) configured: Arc<BreakerPolicy>,
    /// It opened while the control plane was away, which is back and has the backend closed.
    outdated: bool,
    /// When to evaluate again without traffic.
    wake_at: Option<Timestamp>,
    /// Outcomes came in since the last evaluation.
    dirty: bool,
}

impl Local {
    /// A closed breaker without evidence.
    pub fn new(policy: &BreakerPolicy, now: Timestamp) -> Self {
        let policy = Arc::new(policy.clone());
        Self {
            breaker: Breaker::new(0, now),
            window: Window::default(),
            lease: None,
            policy: policy.clone(),
            configured: policy,
            outdated: false,
            wake_at: None,
            dirty: false,
        }
    }

    /// The state.
    pub fn circuit(&self) -> &Circuit {
        &self.breaker.fleet
    }

    /// The state's name.
    pub fn state(&self) -> StateName {
        self.circuit().state()
    }

    /// The trial lease that it granted.
    pub fn lease(&self) -> Option<&Arc<Lease>> {
        self.lease.as_ref()
    }

    /// Nothing is due.
    pub fn is_quiet(&self) -> bool {
        !self.dirty && self.wake_at.is_none() && self.lease.is_none()
    }

    /// Applies another policy from now on.
    pub fn set_policy(&mut self, policy: &BreakerPolicy) {
        self.configured = Arc::new(policy.clone());
        self.policy = self.configured.clone();
        self.dirty = true;
    }

    /// Adds outcomes.
    pub fn record(&mut self, now: Timestamp, seen: Seen) {
        if seen != Seen::default() {
            self.window.add(now, seen);
            self.dirty = true;
        }
    }

    /// Closes it and drops its evidence, as the fleet decides.
    pub fn reset(&mut self, now: Timestamp) {
        let untouched = self.window.is_empty() && self.breaker.version.revision == 0;
        if !untouched {
            self.give_back();
            let policy = self.configured.clone();
            *self = Self::new(&policy, now);
        }
    }

    /// The control plane is back. The cause of its absence may also have caused failures here,
    /// so the backend is tried soon and ramped quickly.
    pub fn rejoined(&mut self) {
        self.outdated = self.state() != StateName::Closed;
        self.dirty |= self.outdated;
    }

    /// Takes over the fleet's OPEN or HALF_OPEN circuit after losing the control plane, and
    /// continues it locally.
    pub fn take_over(&mut self, fleet: &Circuit, now: Timestamp) {
        self.reset(now);
        let (until, trips) = match fleet {
            Circuit::Open { until, trips, .. } => (*until, *trips),
            Circuit::HalfOpen { trips, .. } => (now, *trips),
            Circuit::Closed { .. } => return,
        };
        self.breaker.version.revision += 1;
        self.breaker.fleet = Circuit::Open {
            since: now,
            until,
            trips,
        };
        self.dirty = true;
    }

    /// Evaluates evidence, deadlines and trials. Returns what happened.
    pub fn evaluate(&mut self, moment: &Moment<'_>) -> Vec<Happening> {
        self.outdated &= !matches!(self.circuit(), Circuit::Closed { ramp: None, .. });
        let mild = moment.alone || self.outdated;
        if mild != self.policy.is_alone {
            self.policy = match mild {
                true => Arc::new(self.configured.alone()),
                false => self.configured.clone(),
            };
            self.dirty = true;
        }
        let mut happenings = self.settle(moment);
        if self.dirty || self.wake_at.is_some_and(|at| at <= moment.now) {
            self.tick(moment, &mut happenings);
        }
        let wants = self.breaker.wants_trial(&self.policy, moment.now);
        if self.lease.is_none() && !wants.is_empty() {
            self.grant(moment, &mut happenings);
        }
        happenings
    }

    fn tick(&mut self, moment: &Moment<'_>, happenings: &mut Vec<Happening>) {
        self.dirty = false;
        self.window.compact(moment.now, self.policy.window);
        let since = self.breaker.evidence_since();
        // Without the fleet there is no throttle.
        let policy = BreakerPolicy {
            overload_throttle: self.policy.overload_throttle && moment.metered,
            // Learned slowness only makes other regions preferred (see `is_slow`), as the agent
            // itself may be slow.
            slow_call_factor: 0.0,
            ..(*self.policy).clone()
        };
        let view = self.view(moment, since);
        let verdict = judge(&view, &policy, since, moment.now);
        let input = Input::Tick {
            verdict: &verdict,
            retry_after: moment.retry_after,
            jitter: uniform(),
            may_open: true,
            load: None,
        };
        self.step(input, moment.now, happenings);
    }

    /// Whether calls have been much slower than usual for a while.
    pub fn is_slow(&self, now: Timestamp) -> bool {
        let since = self.breaker.evidence_since();
        let rule = Rule::new(
            TripReason::SlowCallRate,
            &self.configured,
            Baseline::default(),
        );
        let learned = self.configured.slow_call_duration.is_none();
        let score = rule.filter(|_| learned);
        let score = score.map(|rule| rule.score(&self.window, since));
        score.is_some_and(|score| score.failing && now.since(score.onset) >= SLOW_FOR)
    }

    /// The evidence as a fleet of one agent.
    fn view(&self, moment: &Moment<'_>, since: Timestamp) -> FleetView {
        let (identity, baseline) = (moment.identity, Baseline::default());
        let mine = std::iter::once((&identity.agent, &self.window));
        let pop = identity.pop.clone();
        let mut pop = PopView::of_agents(pop, mine, &self.policy, baseline, since);
        pop.accused.clone_from(&moment.accused);
        FleetView {
            pops: vec![pop],
            baseline,
            agents_known: 1,
            agents_reporting: 1,
        }
    }

    /// Applies a trial's outcome, and takes back an unused lease.
    fn settle(&mut self, moment: &Moment<'_>) -> Vec<Happening> {
        let now = moment.now;
        let mut happenings = Vec::new();
        let Some(lease) = self.lease.clone() else {
            return happenings;
        };
        if now >= lease.claim_until {
            lease.give_back();
        }
        if let Some(outcome) = lease.outcome() {
            self.lease = None;
            self.outdated &= outcome != TrialOutcome::Failed;
            let input = match lease.was_slow() {
                true => Input::SlowTrial {
                    lease: &lease.id,
                    jitter: uniform(),
                },
                false => Input::Trial {
                    lease: &lease.id,
                    outcome,
                    retry_after: moment.retry_after,
                    jitter: uniform(),
                },
            };
            self.step(input, now, &mut happenings);
        }
        happenings
    }

    fn grant(&mut self, moment: &Moment<'_>, happenings: &mut Vec<Happening>) {
        let now = moment.now;
        let expires_in = self.policy.trial_timeout;
        let id = uuid::Uuid::now_v7().to_string();
        let lease = TrialLease {
            id: id.clone(),
            agent: moment.identity.agent.clone(),
            pop: moment.identity.pop.clone(),
            expires: now + expires_in,
        };
        self.step(Input::Grant { pop: None, lease }, now, happenings);
        if self.holds(&id) {
            let lease = Lease::new(id, now, expires_in, moment.total, moment.idempotent);
            self.lease = Some(Arc::new(lease));
        }
    }

    fn step(&mut self, input: Input<'_>, now: Timestamp, happenings: &mut Vec<Happening>) {
        let step = self.breaker.step(input, &self.policy, now);
        if let Some(next) = step.next {
            self.breaker = next;
        }
        self.wake_at = step.wake_at;
        // An expired lease can be granted again.
        if let Some(lease) = &self.lease
            && !self.holds(&lease.id)
        {
            self.give_back();
        }
        happenings.extend(step.happenings);
    }

    fn holds(&self, id: &str) -> bool {
        match self.circuit() {
            Circuit::HalfOpen { leases, .. } => leases.iter().any(|lease| lease.id == id),
            Circuit::Closed { .. } | Circuit::Open { .. } => false,
        }
    }

    fn give_back(&mut self) {
        if let Some(lease) = self.lease.take() {
            lease.give_back();
        }
    }
}
