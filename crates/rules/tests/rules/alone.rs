//! Tests that a breaker rejects requests only where that helps: when no other region can serve,
//! when the backend is slow, when a standby has no demand, and when some agents' trial requests
//! fail.

use std::time::Duration;

use fleet_rules::{
    AgentId, Baseline, Breaker, BreakerPolicy, Counts, FleetView, PopId, PopView, Timestamp,
    TrialLease, Window,
    breaker::{Input, StateName, TrialCandidate, TrialOutcome, choose_trial},
    verdict::judge,
};

const SECOND: Duration = Duration::from_secs(1);

fn at(seconds: u64) -> Timestamp {
    Timestamp::from_millis(seconds * 1000)
}

struct Scene {
    breaker: Breaker,
    policy: BreakerPolicy,
    window: Window,
    retry_after: Option<Duration>,
}

impl Scene {
    fn new(policy: BreakerPolicy) -> Self {
        Self {
            breaker: Breaker::new(1, at(0)),
            policy,
            window: Window::default(),
            retry_after: None,
        }
    }

    fn see(&mut self, now: Timestamp, each: Counts, times: u64) {
        for nth in 0..times {
            self.window
                .record(now - Duration::from_millis(20 * nth), each);
        }
    }

    fn step(&mut self, input: Input<'_>, now: Timestamp) -> StateName {
        if let Some(next) = self.breaker.step(input, &self.policy, now).next {
            self.breaker = next;
        }
        self.breaker.fleet.state()
    }

    fn tick(&mut self, now: Timestamp) -> StateName {
        let pop = name::<PopId>("fra");
        let agent = name::<AgentId>("f1");
        let since = self.breaker.evidence_since();
        let seen = [(&agent, &self.window)].into_iter();
        let view = PopView::of_agents(pop, seen, &self.policy, Baseline::default(), since);
        let view = FleetView {
            pops: vec![view],
            ..FleetView::default()
        };
        let verdict = judge(&view, &self.policy, since, now, Default::default()).0;
        let input = Input::Tick {
            verdict: &verdict,
            retry_after: self.retry_after,
            jitter: 0.5,
            may_open: true,
            load: None,
        };
        self.step(input, now)
    }

    fn grant(&mut self, agent: &str, now: Timestamp) {
        let lease = TrialLease {
            id: agent.to_owned(),
            agent: name(agent),
            pop: name("fra"),
            expires: now + self.policy.trial_timeout,
        };
        self.step(Input::Grant { pop: None, lease }, now);
    }

    fn trial(&mut self, lease: &str, outcome: TrialOutcome, now: Timestamp) -> StateName {
        let input = Input::Trial {
            lease,
            outcome,
            retry_after: None,
            jitter: 0.5,
        };
        self.step(input, now)
    }
}

trait Name: Sized {
    fn of(name: &str) -> Self;
}

impl Name for PopId {
    fn of(name: &str) -> Self {
        Self::new(name).expect("a valid name")
    }
}

impl Name for AgentId {
    fn of(name: &str) -> Self {
        Self::new(name).expect("a valid name")
    }
}

fn name<N: Name>(name: &str) -> N {
    N::of(name)
}

const FAILED: Counts = Counts {
    requests: 1,
    failures: 1,
    overloads: 0,
    slow: 0,
};
const REFUSED: Counts = Counts {
    failures: 0,
    overloads: 1,
    ..FAILED
};
const GOOD: Counts = Counts {
    failures: 0,
    ..FAILED
};
const SLOW: Counts = Counts {
    failures: 0,
    slow: 1,
    ..FAILED
};

/// Returns a scene whose breaker was opened by `bad` requests, and the time at which it became
/// HALF_OPEN.
fn half_open(policy: BreakerPolicy, bad: Counts) -> (Scene, Timestamp) {
    let mut scene = Scene::new(policy);
    scene.see(at(10), bad, 20);
    assert_eq!(scene.tick(at(10)), StateName::Open);
    let now = at(100);
    assert_eq!(scene.tick(now), StateName::HalfOpen);
    (scene, now)
}

#[test]
fn a_slow_trial_fails_only_what_was_opened_for_slowness() {
    for (bad, state) in [(SLOW, StateName::Open), (FAILED, StateName::HalfOpen)] {
        let (mut scene, now) = half_open(BreakerPolicy::default(), bad);
        scene.grant("f1", now);
        let slow = Input::SlowTrial {
            lease: "f1",
            jitter: 0.5,
        };
        assert_eq!(scene.step(slow, now + SECOND), state, "{bad:?}");
    }
}

#[test]
fn a_slow_backend_serves_again_as_soon_as_nobody_else_can() {
    let mut scene = Scene::new(BreakerPolicy::default());
    scene.see(at(10), SLOW, 20);
    assert_eq!(scene.tick(at(10)), StateName::Open);
    scene.policy = scene.policy.alone();
    assert_eq!(scene.tick(at(11)), StateName::Closed);
    scene.see(at(12), SLOW, 20);
    assert_eq!(
        scene.tick(at(12)),
        StateName::Closed,
        "slow is better than nothing"
    );
    assert_eq!(scene.breaker.admission(&scene.policy, None, at(12)), 1.0);
}

#[test]
fn callers_who_have_nowhere_else_to_go_do_not_wait_out_a_long_open_period() {
    let mut scene = Scene::new(BreakerPolicy::default());
    scene.see(at(10), FAILED, 20);
    assert_eq!(scene.tick(at(10)), StateName::Open);
    assert_eq!(scene.tick(at(15)), StateName::Open);
    scene.policy = scene.policy.alone();
    assert_eq!(scene.tick(at(15)), StateName::Open);
    assert_eq!(scene.tick(at(16)), StateName::HalfOpen);
    scene.grant("f1", at(16));
    assert_eq!(
        scene.trial("f1", TrialOutcome::Failed, at(16)),
        StateName::Open
    );
    assert_eq!(
        scene.tick(at(21)),
        StateName::HalfOpen,
        "no longer than before"
    );
}

#[test]
fn a_standby_without_demand_is_closed_to_be_there_when_it_is_needed() {
    let (mut scene, now) = half_open(BreakerPolicy::default(), FAILED);
    let soon = now + 29 * SECOND;
    assert_eq!(
        scene.step(Input::Unwanted { pop: None }, soon),
        StateName::HalfOpen
    );
    let later = now + 30 * SECOND;
    assert_eq!(
        scene.step(Input::Unwanted { pop: None }, later),
        StateName::Closed
    );
    assert_eq!(scene.breaker.admission(&scene.policy, None, later), 1.0);
}

#[test]
fn an_agent_whose_trial_failed_is_the_last_to_try_again() {
    let (mut scene, now) = half_open(BreakerPolicy::default(), FAILED);
    let candidate = |agent: &str, demand| TrialCandidate {
        agent: name(agent),
        pop: name("fra"),
        demand,
        idempotent: demand,
    };
    let all = [candidate("busy", 90.0), candidate("calm", 5.0)];
    let chosen = |scene: &Scene| {
        let chosen = choose_trial(&scene.breaker, None, &all);
        chosen.expect("somebody").agent.to_string()
    };
    assert_eq!(chosen(&scene), "busy");
    scene.grant("busy", now);
    scene.trial("busy", TrialOutcome::Failed, now + SECOND);
    assert_eq!(scene.tick(now + 100 * SECOND), StateName::HalfOpen);
    assert_eq!(chosen(&scene), "calm");
}

#[test]
fn a_maintenance_page_is_passed_on_where_no_other_region_can_serve() {
    for (alone, retry_after, state) in [
        (true, Some(3600 * SECOND), StateName::Closed),
        (true, None, StateName::Open),
        (false, Some(3600 * SECOND), StateName::Open),
    ] {
        let policy = BreakerPolicy {
            overload_throttle: false,
            ..BreakerPolicy::default()
        };
        let mut scene = Scene::new(if alone { policy.alone() } else { policy });
        scene.retry_after = retry_after;
        scene.see(at(10), REFUSED, 50);
        assert_eq!(scene.tick(at(10)), state, "{alone} {retry_after:?}");
    }
}

#[test]
fn a_lone_backend_that_serves_one_in_twelve_is_overloaded_and_no_maintenance_page() {
    let mut scene = Scene::new(BreakerPolicy::default().alone());
    scene.retry_after = Some(3600 * SECOND);
    for tenth in 0..50 {
        scene.see(at(10) + tenth * SECOND / 10, REFUSED, 11);
        scene.see(at(10) + tenth * SECOND / 10, GOOD, 1);
    }
    assert_eq!(scene.tick(at(15)), StateName::Open);
}
