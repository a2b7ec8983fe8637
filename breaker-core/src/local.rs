//! An agent's own breaker: the fleet's [controller](crate::controller) with this agent's outcomes only.
//! It acts where the fleet cannot: without a control plane, or when only this agent's path is broken.
//!
//! It observes neither load nor demand, so it meters nothing and only trials close it. An agent without
//! a control plane limits its queues by a [`Limiter`](crate::queue::Limiter) beside it.

use std::{sync::Arc, time::Duration};

use crate::{
    accused::Accused,
    breaker::{Breaker, Circuit, Happening, StateName, TrialCandidate, TrialLease, TrialOutcome},
    controller::{Controller, Observations, Surroundings, TrialResult},
    evidence::{Baseline, Rule, TripReason},
    health::TROUBLE_SCORE,
    ids::{AgentId, PopId},
    policy::{BreakerPolicy, Tuning},
    queue::QueueState,
    time::Timestamp,
    vantage::{FleetView, PopView},
    window::{Seen, Window, reach},
};

/// Calls must be slow for this long before other regions are tried first. The fleet has more
/// evidence and decides sooner.
const SLOW_FOR: Duration = Duration::from_secs(4);

/// Requests that open the only region that can serve, while the fleet keeps it closed.
const VOLUME_BESIDE_FLEET: u32 = 16;

/// What an agent knows beside its outcomes.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Situation<'a> {
    /// The agent.
    pub agent: &'a AgentId,
    /// Its POP.
    pub pop: &'a PopId,
    /// Makes an id that no other lease has.
    pub lease_id: fn() -> String,
    /// Uniform in [0, 1): spreads open periods.
    pub jitter: f64,
    /// The backend's own Retry-After.
    pub retry_after: Option<Duration>,
    /// The fleet's decisions are fresh, so its throttle handles overload.
    pub metered: bool,
    /// No other region of the service can serve: see [`is_alone`](crate::health::is_alone).
    pub alone: bool,
    /// URLs and callers whose requests fail.
    pub accused: &'a [Accused],
    /// Which settings the file has.
    pub tuning: Tuning,
    /// The backend's queue, by this agent's requests.
    pub queue: QueueState,
}

impl<'a> Situation<'a> {
    /// An agent without a control plane, and with another region to go to.
    pub fn new(agent: &'a AgentId, pop: &'a PopId, lease_id: fn() -> String, jitter: f64) -> Self {
        Self {
            agent,
            pop,
            lease_id,
            jitter,
            retry_after: None,
            metered: false,
            alone: false,
            accused: &[],
            tuning: Tuning::default(),
            queue: QueueState::default(),
        }
    }
}

/// The agent sends its trials itself, whenever a request comes.
impl Surroundings for Situation<'_> {
    fn trial_candidates(&self, _now: Timestamp) -> Vec<TrialCandidate> {
        vec![TrialCandidate {
            agent: self.agent.clone(),
            pop: self.pop.clone(),
            demand: 1.0,
            idempotent: 0.0,
        }]
    }

    fn lease_id(&self) -> String {
        (self.lease_id)()
    }
}

/// The local breaker of one backend.
#[derive(Debug, Clone)]
pub struct LocalBreaker {
    breaker: Breaker,
    controller: Controller,
    window: Window,
    configured: Arc<BreakerPolicy>,
    /// The policy in force; a different one while no other region can serve.
    policy: Arc<BreakerPolicy>,
    /// No other region could serve at the last evaluation.
    was_alone: bool,
    /// It opened while the control plane was away, which is back and has the backend closed.
    outdated: bool,
    /// When to evaluate again without traffic.
    wake_at: Option<Timestamp>,
    /// Something has changed since the last evaluation.
    dirty: bool,
}

impl LocalBreaker {
    /// A closed breaker without evidence.
    pub fn new(policy: Arc<BreakerPolicy>, now: Timestamp) -> Self {
        Self {
            breaker: Breaker::new(0, now),
            controller: Controller::default(),
            window: Window::default(),
            policy: policy.clone(),
            configured: policy,
            was_alone: false,
            outdated: false,
            wake_at: None,
            dirty: false,
        }
    }

    /// The state.
    pub const fn circuit(&self) -> &Circuit {
        &self.breaker.fleet
    }

    /// The lease for the next trial. Those before it are of trials that take long.
    pub fn lease(&self) -> Option<&TrialLease> {
        self.circuit().leases().last()
    }

    /// Whether a lease is still out.
    pub fn holds(&self, lease: &str) -> bool {
        self.circuit().leases().iter().any(|held| held.id == lease)
    }

    /// Nothing is due.
    pub fn is_quiet(&self) -> bool {
        !self.dirty && self.wake_at.is_none() && self.lease().is_none()
    }

    /// Applies another policy from now on.
    pub fn set_policy(&mut self, policy: Arc<BreakerPolicy>) {
        self.configured = policy.clone();
        self.policy = policy;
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
            *self = Self::new(self.configured.clone(), now);
        }
    }

    /// The control plane is back. The cause of its absence may also have caused failures here,
    /// so the backend is tried soon and ramped quickly.
    pub fn rejoined(&mut self) {
        self.outdated = self.circuit().state() != StateName::Closed;
        self.dirty |= self.outdated;
    }

    /// A drain has left no other region that can serve. If it refuses requests because one could, it
    /// closes and judges anew: a backend that serves a part would fail its trials for minutes.
    pub fn left_alone_by_drain(&mut self, now: Timestamp) {
        if !self.was_alone && !self.circuit().is_steady() {
            self.reset(now);
        }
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

    /// Evaluates evidence, deadlines and the `trial` that has ended. Returns what happened.
    pub fn evaluate(
        &mut self,
        situation: &Situation<'_>,
        trial: Option<TrialResult>,
        now: Timestamp,
    ) -> Vec<Happening> {
        self.choose_policy(situation, now);
        if let Some(trial) = trial {
            self.outdated &= trial.outcome != TrialOutcome::Failed;
            self.controller.trial_ended(trial);
        } else if !self.dirty && self.lease().is_none() && self.wake_at.is_none_or(|at| now < at) {
            return Vec::new();
        }
        self.dirty = false;
        self.window.compact(now, self.reach(now));
        let view = self.view(situation);
        let mut observed = Observations::new(&view, situation.jitter);
        observed.retry_after = [situation.retry_after, None];
        observed.queue = Some(situation.queue);
        let judged_by = BreakerPolicy {
            // Without the fleet there is no throttle.
            overload_throttle: self.policy.overload_throttle && situation.metered,
            // Learned slowness only makes other regions preferred (see `is_slow`), as the agent
            // itself may be slow.
            slow_call_factor: 0.0,
            min_request_volume: self.volume(situation),
            failure_rate_threshold: self.threshold(situation),
            ..(*self.policy).clone()
        };
        let mut happenings = Vec::new();
        let mut look = self.controller.look(&observed, &judged_by);
        while let Some(decision) = look.next(&self.breaker, situation, now) {
            let step = self.breaker.step(decision.input, &self.policy, now);
            look.applied(&step);
            self.wake_at = step.wake_at;
            happenings.extend(step.happenings);
            if let Some(next) = step.next {
                self.breaker = next;
            }
        }
        happenings
    }

    /// The age of its oldest evidence.
    pub fn reach(&self, now: Timestamp) -> Duration {
        reach([&self.window].into_iter(), self.policy.window, now)
    }

    /// Whether calls have been much slower than usual for a while.
    pub fn is_slow(&self, now: Timestamp) -> bool {
        // An avoided region gets no requests that would age its window.
        let since = self
            .breaker
            .evidence_since()
            .max(now - self.configured.window);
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

    /// Whether so many requests have failed lately that it should get no other region's callers.
    pub fn is_failing(&self, now: Timestamp) -> bool {
        let policy = &self.configured;
        let since = self.breaker.evidence_since().max(now - policy.window);
        let rule = Rule::new(TripReason::FailureRate, policy, Baseline::default());
        rule.is_some_and(|rule| rule.score(&self.window, since).nats >= TROUBLE_SCORE)
    }

    /// Requests that open it. While that would refuse callers, the fleet decides first: it has more
    /// evidence, and one of many agents has a run of failures by chance.
    fn volume(&self, situation: &Situation<'_>) -> u32 {
        let volume = self.policy.min_request_volume;
        match situation.alone && situation.metered && !situation.tuning.fixed_volume {
            true => volume.max(VOLUME_BESIDE_FLEET),
            false => volume,
        }
    }

    /// The share of failures that opens it. While the fleet decides about the only region that can serve,
    /// all requests must fail, unless the file sets a share.
    fn threshold(&self, situation: &Situation<'_>) -> f64 {
        let threshold = self.policy.failure_rate_threshold;
        let is_default = threshold > self.configured.failure_rate_threshold;
        match situation.alone && situation.metered && is_default {
            true => 1.0,
            false => threshold,
        }
    }

    fn choose_policy(&mut self, situation: &Situation<'_>, now: Timestamp) {
        self.was_alone = situation.alone;
        self.outdated &= !self.circuit().is_steady();
        let mild = situation.alone || self.outdated;
        let configured = (&*self.configured, situation.tuning);
        let policy = self.controller.policy(configured, mild, &self.breaker, now);
        if *policy != *self.policy {
            self.policy = Arc::new(policy.into_owned());
            self.dirty = true;
        }
    }

    /// The evidence as a fleet of one agent.
    fn view(&self, situation: &Situation<'_>) -> FleetView {
        let (baseline, since) = (Baseline::default(), self.breaker.evidence_since());
        let mine = std::iter::once((situation.agent, &self.window));
        let pop = situation.pop.clone();
        let mut pop = PopView::of_agents(pop, mine, &self.policy, baseline, since);
        pop.accused = situation.accused.to_vec();
        FleetView {
            pops: vec![pop],
            baseline,
            agents_known: 1,
            agents_reporting: 1,
        }
    }
}
