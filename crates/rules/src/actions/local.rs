//! An agent's local breaker, which runs the fleet's [controller](crate::controller) on this agent's
//! outcomes only. It acts where the fleet cannot: without a control plane, or when only this
//! agent's network path is broken.
//!
//! The local breaker observes neither load nor demand, so it never throttles and only trial
//! requests close it. An agent without a control plane limits overload separately, with its own
//! copy of the [limit algorithm](crate::backpressure).

use std::{sync::Arc, time::Duration};

use crate::{
    alternatives::Alternatives,
    breaker::{
        Breaker, BreakerEvent, Circuit, StateName, TrialCandidate, TrialLease, TrialOutcome,
    },
    controller::{Controller, Observations, Opening, Surroundings, TrialResult},
    diagnosis::condition::{Signs, is_quick},
    evidence::{Baseline, Rule, TripReason},
    health::FAULT_SCORE,
    ids::{AgentId, PopId},
    outcome::FailureCounts,
    outliers::{LEAST_SHARED, OutlierCandidate, blame, group::UNFAMILIAR},
    policy::BreakerPolicy,
    queue::QueueState,
    rules::{Exception, Overruled},
    time::Timestamp,
    verdict::{FleetView, PopView},
    window::{Seen, Window, reach},
};

/// How long a backend's responses must stay slow before an agent prefers other regions on its own.
/// The control plane has more evidence and normally decides sooner.
const SLOW_FOR: Duration = Duration::from_secs(4);

/// The number of requests that opens a local breaker while the control plane should decide first.
const VOLUME_BESIDE_FLEET: u32 = 16;

/// The context that an agent supplies to its local breaker, in addition to request outcomes.
#[derive(Debug, Clone, Copy)]
pub struct Situation<'a> {
    /// The agent that runs the local breaker.
    pub agent: &'a AgentId,
    /// The POP that the agent belongs to.
    pub pop: &'a PopId,
    /// A function that returns a unique ID for a new lease, which is a permission to send one trial
    /// request.
    pub lease_id: fn() -> String,
    /// A uniform random number in [0, 1), used to vary how long the breaker stays open.
    pub jitter: f64,
    /// The `Retry-After` delay that the backend itself sent, if any.
    pub retry_after: Option<Duration>,
    /// Whether the control plane's decisions are up to date, so that the fleet's throttle handles
    /// overload.
    pub throttled: bool,
    /// Whether the service's other regions cannot replace this backend (see
    /// [`Alternatives::is_alone`]).
    pub alone: bool,
    /// The URLs and clients whose requests are failing. The breaker stays closed if a single one of
    /// them causes the failures.
    pub accused: &'a [OutlierCandidate],
    /// The state of the backend's queue, as measured from this agent's requests.
    pub queue: QueueState,
    /// Whether the control plane knows that the backend is slow, but still serves.
    pub is_slow_for_fleet: bool,
}

impl<'a> Situation<'a> {
    /// Creates the context for an agent that has no control plane but can fail over to another
    /// region.
    pub fn new(agent: &'a AgentId, pop: &'a PopId, lease_id: fn() -> String, jitter: f64) -> Self {
        Self {
            agent,
            pop,
            lease_id,
            jitter,
            retry_after: None,
            throttled: false,
            alone: false,
            accused: &[],
            queue: QueueState::default(),
            is_slow_for_fleet: false,
        }
    }
}

/// Lets an agent's local breaker assign trial requests, which test whether the backend has
/// recovered. The only candidate is the agent itself, which uses its next request as the trial.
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

/// The breaker that one agent runs by itself for one backend, based only on that agent's own
/// request outcomes.
#[derive(Debug, Clone)]
pub struct LocalBreaker {
    breaker: Breaker,
    controller: Controller,
    window: Window,
    /// The failures since the last served request, by kind.
    failures: FailureCounts,
    configured: Arc<BreakerPolicy>,
    /// The active policy, which differs from the configured one while no other region can serve.
    policy: Arc<BreakerPolicy>,
    /// Whether this backend was the service's only region able to serve when the breaker was last
    /// evaluated.
    was_alone: bool,
    /// Whether another region could take some of the backend's requests, however few.
    has_standby: bool,
    /// What the other regions could do, if the backend is a write region.
    as_write_region: Option<Alternatives>,
    /// Calls before this time do not count towards [`is_slow`](Self::is_slow).
    slow_calls_since: Timestamp,
    /// Whether this breaker is probably open for an outdated reason. It opened while the control
    /// plane was unreachable, and the control plane now reports the backend as healthy.
    outdated: bool,
    /// The time at which the local breaker must next be evaluated, unless new traffic causes an
    /// earlier evaluation.
    wake_at: Option<Timestamp>,
    /// Whether the breaker needs to be evaluated again, because new outcomes or settings have
    /// arrived after the last evaluation.
    dirty: bool,
}

impl LocalBreaker {
    /// Creates a closed breaker with no recorded outcomes.
    pub fn new(policy: Arc<BreakerPolicy>, now: Timestamp) -> Self {
        Self {
            breaker: Breaker::new(0, now),
            controller: Controller::default(),
            window: Window::default(),
            failures: FailureCounts::default(),
            policy: policy.clone(),
            configured: policy,
            was_alone: false,
            has_standby: false,
            as_write_region: None,
            slow_calls_since: Timestamp::default(),
            outdated: false,
            wake_at: None,
            dirty: false,
        }
    }

    /// Returns the local breaker's state: closed, open or half-open.
    pub const fn circuit(&self) -> &Circuit {
        &self.breaker.fleet
    }

    /// Returns the lease for the next trial. Older leases belong to trials in flight.
    pub fn lease(&self) -> Option<&TrialLease> {
        self.circuit().leases().last()
    }

    /// Returns whether the lease with the ID `lease` is outstanding.
    pub fn holds(&self, lease: &str) -> bool {
        self.circuit().leases().iter().any(|held| held.id == lease)
    }

    /// Returns whether the breaker has no new outcomes, deadlines or trials to evaluate.
    pub fn is_quiet(&self) -> bool {
        !self.dirty && self.wake_at.is_none() && self.lease().is_none()
    }

    /// Replaces the breaker's policy.
    pub fn set_policy(&mut self, policy: Arc<BreakerPolicy>) {
        self.configured = policy.clone();
        self.policy = policy;
        self.dirty = true;
    }

    /// Sets [whether another region could take some requests](Alternatives::has_standby). Call this
    /// before each evaluation.
    pub const fn set_has_standby(&mut self, has_standby: bool) {
        self.has_standby = has_standby;
    }

    /// Sets what the service's other regions could do for the backend. Call this before each
    /// evaluation.
    pub fn set_alternatives(&mut self, others: &Alternatives) {
        self.set_has_standby(others.has_standby);
        self.as_write_region = others.write_region.map(|_| *others);
    }

    /// Records request outcomes observed at `now`.
    pub fn record(&mut self, now: Timestamp, seen: Seen) {
        if seen != Seen::default() {
            self.window.add(now, seen);
            self.dirty = true;
        }
    }

    /// Returns whether no other region could serve at the last evaluation.
    pub const fn is_alone(&self) -> bool {
        self.was_alone
    }

    /// Records the kinds of the failures among the outcomes in `seen`.
    pub fn record_failures(&mut self, seen: Seen, kinds: FailureCounts) {
        if seen.counts.requests > seen.counts.failures + seen.counts.overloads {
            self.failures = FailureCounts::default();
        }
        self.failures += kinds;
    }

    /// Closes the breaker and discards its outcomes, because the fleet's decision applies.
    pub fn reset(&mut self, now: Timestamp) {
        let untouched = self.window.is_empty() && self.breaker.version.revision == 0;
        if !untouched {
            *self = Self {
                as_write_region: self.as_write_region,
                ..Self::new(self.configured.clone(), now)
            };
        }
        self.controller.warmup.restart(now);
    }

    /// Records that the control plane is reachable again. An open breaker then sends a trial soon,
    /// because the same network fault may have opened it.
    pub fn rejoined(&mut self) {
        self.outdated = self.circuit().state() != StateName::Closed;
        self.dirty |= self.outdated;
    }

    /// Resets the breaker after an operator has drained the other regions. It opened under the rules for
    /// a backend with an alternative, and could reject all clients of a partly working one for minutes.
    pub fn left_alone_by_drain(&mut self, now: Timestamp) {
        if !self.was_alone && !self.circuit().is_steady() {
            self.reset(now);
        }
    }

    /// Continues the outage of the `fleet`'s breaker after the agent has lost the control plane.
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

    /// Applies the outcomes, the deadlines and a finished `trial`, and returns the resulting events.
    pub fn evaluate(
        &mut self,
        situation: &Situation<'_>,
        trial: Option<TrialResult>,
        now: Timestamp,
    ) -> Vec<BreakerEvent> {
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
        let (slow_call_duration, slow_call_factor) = self.slow_calls(situation);
        let mut judged_by = BreakerPolicy {
            // Only the control plane can throttle.
            overload_throttle: self.policy.overload_throttle && situation.throttled,
            slow_call_duration,
            slow_call_factor,

            ..(*self.policy).clone()
        };
        if situation.alone && situation.throttled && Exception::FleetDecides.is_on() {
            Exception::FleetDecides.count_if(|| self.is_failing(now));
            self.defer_to_fleet(&mut judged_by);
        }
        let mut happenings = Vec::new();
        let mut evaluate = self.controller.evaluate(&observed, &judged_by);
        while let Some(decision) = evaluate.next(&self.breaker, situation, now) {
            let step = self.breaker.step(decision.input, &self.policy, now);
            evaluate.applied(&step);
            self.wake_at = step.wake_at;
            happenings.extend(step.happenings);
            if let Some(next) = step.next {
                self.breaker = next;
            }
        }
        happenings
    }

    /// Returns how far back in time request outcomes still count towards opening the local breaker.
    pub fn reach(&self, now: Timestamp) -> Duration {
        reach([&self.window].into_iter(), self.policy.window, now)
    }

    /// Returns whether the backend's responses have been much slower than normal for several
    /// seconds, so that the agent should prefer other regions.
    pub fn is_slow(&self, now: Timestamp) -> bool {
        self.slow_since(now).is_some() && !is_quick(&self.window, now)
    }

    /// Returns whether the agent should start (`true`) or stop (`false`) trying other regions before this
    /// slow one, or `None` if nothing changes. The exceptions are those of the fleet's breaker.
    pub fn avoids(
        &self,
        is_avoided: bool,
        queue: QueueState,
        accused: &[OutlierCandidate],
        now: Timestamp,
    ) -> Option<bool> {
        let onset = self.slow_since(now);
        let symptom = self.slow_rule().filter(|_| is_avoided || onset.is_some())?;
        let signs = Signs {
            symptom: &symptom,
            onset: onset.unwrap_or_default(),
            outcomes: &self.window,
            queue,
            has_fixed_threshold: false,
            fails_excess: false,
            may_be_provoked: false,
            silent_for: Duration::ZERO,
            is_starting: self.controller.warmup.is_starting(),
            now,
        };
        let has_faster_region =
            (self.as_write_region).map_or(!self.was_alone, |others| others.replace_if_slow);
        let opening = Opening::for_slowness(signs.condition(), has_faster_region);
        if opening.is_overruled(&mut Overruled::default()) {
            return is_avoided.then_some(false);
        }
        let from = now - self.configured.window;
        let blamed = blame(&symptom, &self.window, accused, from.max(onset?), from);
        (!blamed.is_some_and(|one| one.exception().decides())).then_some(true)
    }

    /// Returns the rule for slow calls, unless they open the breaker instead.
    fn slow_rule(&self) -> Option<Rule> {
        let rule = Rule::new(
            TripReason::SlowCallRate,
            &self.configured,
            Baseline::default(),
        );
        rule.filter(|_| {
            self.configured.slow_call_duration.is_none() || self.as_write_region.is_some()
        })
    }

    /// Returns when the slow calls began, if they have lasted. Only the policy's `window` counts, because
    /// a region that is avoided gets no requests that could outweigh them.
    fn slow_since(&self, now: Timestamp) -> Option<Timestamp> {
        let since = self.breaker.evidence_since().max(self.slow_calls_since);
        let score = self
            .slow_rule()?
            .score(&self.window, since.max(now - self.configured.window));
        (score.failing && now.since(score.onset) >= SLOW_FOR).then_some(score.onset)
    }

    /// Makes [`is_slow`](Self::is_slow) ignore the calls so far, because newer knowledge replaces them.
    pub const fn forget_slow_calls(&mut self, now: Timestamp) {
        self.slow_calls_since = now;
    }

    /// Returns the `slow_call_duration` and `slow_call_factor` by which the breaker may open.
    ///
    /// A learned threshold normally only makes the agent [prefer other regions](Self::is_slow),
    /// because the agent itself may be what is slow. A write region cannot be avoided, so an
    /// agent without a control plane must open its own breaker if that region stops responding.
    fn slow_calls(&self, situation: &Situation<'_>) -> (Option<Duration>, f64) {
        let policy = &self.policy;
        if situation.is_slow_for_fleet {
            (None, 0.0)
        } else if self.as_write_region.is_some() && !situation.throttled {
            (policy.slow_call_duration, policy.slow_call_factor)
        } else {
            (policy.slow_call_duration, 0.0)
        }
    }

    /// Returns whether so many requests have failed recently that the backend should not receive
    /// failover traffic.
    pub fn is_failing(&self, now: Timestamp) -> bool {
        let policy = &self.configured;
        let since = self.breaker.evidence_since().max(now - policy.window);
        let rule = Rule::new(TripReason::FailureRate, policy, Baseline::default());
        rule.is_some_and(|rule| rule.score(&self.window, since).nats >= FAULT_SCORE)
    }

    /// Makes the control plane decide first if no other region can serve, because one agent can see
    /// consecutive failures by chance. Thresholds from the fleet file stay as they are.
    fn defer_to_fleet(&self, policy: &mut BreakerPolicy) {
        if !self.configured.explicit.volume {
            policy.min_request_volume = policy.min_request_volume.max(VOLUME_BESIDE_FLEET);
        }
        if policy.failure_rate_threshold > self.configured.failure_rate_threshold {
            policy.failure_rate_threshold = 1.0;
        }
    }

    fn choose_policy(&mut self, situation: &Situation<'_>, now: Timestamp) {
        self.was_alone = situation.alone;
        self.outdated &= !self.circuit().is_steady();
        let others = Alternatives {
            has_standby: self.has_standby && !self.outdated,
            has_waiting_standby: (self.as_write_region).is_some_and(|o| o.has_waiting_standby),
            write_region: self.as_write_region.and_then(|others| others.write_region),
            replace_if_slow: !situation.alone,
            ..Alternatives::assumed(situation.alone || self.outdated)
        };
        let configured = &*self.configured;
        let policy =
            self.controller
                .policy_for(configured, &others, &situation.queue, &self.breaker, now);
        if *policy != *self.policy {
            self.policy = Arc::new(policy.into_owned());
            self.dirty = true;
        }
    }

    /// Presents this agent's outcomes as those of a fleet with one agent.
    fn view(&self, situation: &Situation<'_>) -> FleetView {
        let baseline = Baseline::default();
        let since = self.breaker.evidence_since();
        let mine = std::iter::once((situation.agent, &self.window));
        let pop = situation.pop.clone();
        let mut pop = PopView::of_agents(pop, mine, &self.policy, baseline, since);
        pop.accused = situation.accused.to_vec();
        // The control plane knows better how many of a service's requests are normally unfamiliar.
        if let Some(unfamiliar) = pop.accused.iter_mut().find(|one| one.hash == UNFAMILIAR)
            && situation.throttled
            && (situation.alone || unfamiliar.share_of > 0)
        {
            (unfamiliar.share, unfamiliar.share_of) = (0.0, LEAST_SHARED);
        }
        pop.failures = self.failures;
        FleetView {
            pops: vec![pop],
            baseline,
            agents_known: 1,
            agents_reporting: 1,
        }
    }
}
