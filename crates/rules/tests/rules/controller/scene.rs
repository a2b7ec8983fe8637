//! A test fixture that runs one controller and its breaker on scripted observations.

use std::{cell::Cell, time::Duration};

use fleet_rules::{
    AgentId, Breaker, BreakerPolicy, Circuit, Counts, FleetView, OutlierCandidate, PopId, PopView,
    Seen, Timestamp, Window,
    alternatives::Alternatives,
    breaker::{BreakerEvent, StateName, TrialCandidate, TrialOutcome},
    controller::{Conclusion, Controller, HOT, Observations, Surroundings, TrialResult},
    policy::Explicit,
};

pub(crate) const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Outcome counts that each of the two agents can report in one tick.
pub(crate) const SERVED: Counts = counts(0, 0, 0);
pub(crate) const FAILED: Counts = counts(10, 0, 0);
pub(crate) const REFUSED: Counts = counts(0, 10, 0);
pub(crate) const SLOW: Counts = counts(0, 0, 10);
pub(crate) const NOTHING: Counts = Counts {
    requests: 0,
    ..SERVED
};

const fn counts(failures: u64, overloads: u64, slow: u64) -> Counts {
    Counts {
        requests: 10,
        failures,
        overloads,
        slow,
    }
}

/// Scripted return values for the controller's `Surroundings` queries.
#[derive(Default)]
pub(crate) struct Around {
    pub(crate) candidates: Vec<TrialCandidate>,
    pub(crate) idle_for: Duration,
    pub(crate) probe_succeeded: Option<Timestamp>,
    pub(crate) unhealthy: bool,
    pub(crate) at_blast_limit: bool,
    pub(crate) drill_ended: bool,
    pub(crate) another_replica_throttles: bool,
    /// The number of queries made that would require a pass over all agents or backends.
    pub(crate) costly_questions: Cell<u32>,
    leases: Cell<u32>,
}

impl Surroundings for Around {
    fn trial_candidates(&self, _: Timestamp) -> Vec<TrialCandidate> {
        self.costly_questions.update(|count| count + 1);
        self.candidates.clone()
    }

    fn lease_id(&self) -> String {
        self.leases.update(|count| count + 1);
        self.leases.get().to_string()
    }

    fn idle_for(&self, _: &AgentId, _: Timestamp) -> Duration {
        self.idle_for
    }

    fn probe_succeeded(&self, _: Option<&PopId>) -> Option<Timestamp> {
        self.probe_succeeded
    }

    fn is_unhealthy_at(&self, _: &PopId) -> bool {
        self.unhealthy
    }

    fn may_open(&self, _: Timestamp) -> bool {
        self.costly_questions.update(|count| count + 1);
        !self.at_blast_limit
    }

    fn is_left_by_drill(&self, breaker: &Breaker, _: Timestamp) -> bool {
        self.drill_ended && !breaker.is_steady()
    }

    fn can_ask(&self) -> bool {
        true
    }

    fn throttles(&self) -> bool {
        !self.another_replica_throttles
    }
}

/// A test fleet of two agents in one POP, each sending 100 requests/s.
pub(crate) struct Scene {
    pub(crate) now: Timestamp,
    pub(crate) policy: BreakerPolicy,
    pub(crate) breaker: Breaker,
    pub(crate) controller: Controller,
    pub(crate) around: Around,
    pub(crate) happenings: Vec<BreakerEvent>,
    pub(crate) retry_after: [Option<Duration>; 2],
    pub(crate) check_interval: Option<Duration>,
    pub(crate) idle_interval: Option<Duration>,
    pub(crate) agents_reporting: u32,
    pub(crate) open_locally: u32,
    pub(crate) accused: Vec<OutlierCandidate>,
    /// The time of the agents' last reports. `None` means just now.
    pub(crate) heard: Option<Timestamp>,
    agents: [AgentId; 2],
    /// The request outcomes, which are identical at both agents.
    window: Window,
}

impl Scene {
    /// Uses the policy that the controller selects for the situation.
    pub(crate) fn select_policy(&mut self, explicit: Explicit, is_alone: bool) {
        let configured = BreakerPolicy {
            explicit,
            ..BreakerPolicy::default()
        };
        let (others, queue) = (Alternatives::assumed(is_alone), self.controller.queue());
        let policy =
            self.controller
                .policy_for(&configured, &others, &queue, &self.breaker, self.now);
        self.policy = policy.into_owned();
    }

    pub(crate) fn new() -> Self {
        let now = Timestamp::from_millis(1_000_000);
        let agents = ["a", "b"].map(|name| AgentId::new(name).expect("a valid name"));
        let wants = |agent: &AgentId| TrialCandidate {
            agent: agent.clone(),
            pop: pop(),
            demand: 100.0,
            idempotent: 100.0,
        };
        Self {
            now,
            policy: BreakerPolicy::default(),
            breaker: Breaker::new(1, now),
            controller: Controller::default(),
            around: Around {
                candidates: agents.iter().map(wants).collect(),
                ..Around::default()
            },
            happenings: Vec::new(),
            retry_after: [None; 2],
            check_interval: None,
            idle_interval: None,
            agents_reporting: 2,
            open_locally: 0,
            accused: Vec::new(),
            heard: None,
            agents,
            window: Window::default(),
        }
    }

    /// Creates a scene in which the breaker's open period has just ended.
    pub(crate) fn about_to_be_tried() -> Self {
        let mut scene = Self::new();
        scene.breaker.fleet = Circuit::Open {
            since: scene.now - secs(30),
            until: scene.now,
            trips: 1,
        };
        scene
    }

    /// Reports `counts` from each agent every 100 ms, and evaluates after each report. Returns the
    /// last evaluation's result.
    pub(crate) fn run(&mut self, lasting: Duration, counts: Counts) -> Conclusion {
        for _ in 1..lasting.as_millis() / HOT.as_millis() {
            self.tick(counts);
        }
        self.tick(counts)
    }

    pub(crate) fn tick(&mut self, counts: Counts) -> Conclusion {
        self.report(counts.into())
    }

    /// Advances by one tick, in which each agent reports `seen`.
    pub(crate) fn report(&mut self, seen: Seen) -> Conclusion {
        self.now = self.now + HOT;
        self.window.add(self.now, seen);
        self.window.compact(self.now, self.policy.window);
        let view = self.view();
        let throttled = Window::default();
        let mut observed = Observations::new(&view, 0.5);
        observed.own_view = Some(&view);
        observed.throttled = Some(&throttled);
        observed.demand = Some(self.around.candidates.iter().map(|c| c.demand).sum());
        observed.wanting = &self.around.candidates;
        observed.retry_after = self.retry_after;
        observed.open_locally = self.open_locally;
        observed.check_interval = self.check_interval;
        observed.idle_interval = self.idle_interval;
        let evaluate = self.controller.evaluate(&observed, &self.policy);
        let (conclusion, happenings) = evaluate.run(&mut self.breaker, &self.around, self.now);
        self.happenings.extend(happenings);
        conclusion
    }

    pub(crate) fn view(&self) -> FleetView {
        let baseline = self.controller.baseline();
        let since = self.breaker.evidence_since();
        let windows = self.agents.iter().map(|agent| (agent, &self.window));
        let mut view = PopView::of_agents(pop(), windows, &self.policy, baseline, since);
        view.accused.clone_from(&self.accused);
        FleetView {
            pops: vec![view.heard(vec![self.heard.unwrap_or(self.now); 2])],
            baseline,
            agents_known: 2,
            agents_reporting: self.agents_reporting,
        }
    }

    pub(crate) fn state(&self) -> StateName {
        self.breaker.fleet.state()
    }

    /// Returns the names of the agents that hold a trial lease.
    pub(crate) fn lessees(&self) -> Vec<&str> {
        let leases = self.breaker.fleet.leases().iter();
        leases.map(|lease| lease.agent.as_str()).collect()
    }

    /// Ends the trial request of the first outstanding lease with the given outcome.
    pub(crate) fn end_trial(&mut self, outcome: TrialOutcome, slow: bool) {
        let lease = self.breaker.fleet.leases()[0].id.clone();
        self.controller
            .trial_ended(TrialResult::new(lease, outcome, slow));
    }
}

fn pop() -> PopId {
    PopId::new("fra1").expect("a valid name")
}
