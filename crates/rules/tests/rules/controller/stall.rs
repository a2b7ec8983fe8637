//! Tests that a short stall costs a short failover or none, and that a silent backend stays open.

use std::{collections::VecDeque, time::Duration};

use fleet_rules::{
    Circuit, OutlierCandidate, OutlierKind, Seen, Timestamp, Window,
    breaker::{StateName, TrialOutcome},
    controller::HOT,
    policy::Explicit,
};

use super::scene::{NOTHING, SERVED, Scene, secs};

/// A backend that loses some requests. Their clients give up after 5 s.
struct Stalling {
    scene: Scene,
    explicit: Explicit,
    is_alone: bool,
    /// When requests were lost, and how many at each agent.
    lost: VecDeque<(Timestamp, u64)>,
}

impl Stalling {
    fn new() -> Self {
        let mut scene = Scene::new();
        scene.run(secs(10), SERVED);
        Self {
            scene,
            explicit: Explicit::default(),
            is_alone: false,
            lost: VecDeque::new(),
        }
    }

    /// Runs one tick, in which the backend loses `lost` of 10 requests if its breaker is closed.
    fn tick(&mut self, lost: u64) {
        let scene = &mut self.scene;
        scene.select_policy(self.explicit, self.is_alone);
        let mut seen = Seen::default();
        if scene.state() == StateName::Closed {
            let sent_ago = |age| self.lost.iter().find(|(at, _)| scene.now.since(*at) == age);
            seen.overdue = sent_ago(secs(1)).map_or(0, |(_, count)| *count);
            seen.late = sent_ago(secs(5)).map_or(0, |(_, count)| *count);
            seen.counts.requests = 10 - lost + seen.late;
            seen.counts.failures = seen.late;
            seen.counts.slow = seen.late;
            self.lost.push_back((scene.now, lost));
        } else {
            self.lost.clear();
        }
        scene.report(seen);
    }

    fn run(&mut self, seconds: u64, lost: u64) {
        (0..10 * seconds).for_each(|_| self.tick(lost));
    }

    /// Returns how long it takes to reach `state`.
    fn until(&mut self, state: StateName, lost: u64) -> Duration {
        let began = self.scene.now;
        while self.scene.state() != state {
            assert!(self.scene.now.since(began) < secs(400), "never {state:?}");
            self.tick(lost);
        }
        self.scene.now.since(began)
    }

    /// Lets the backend serve its trials, and returns the duration of the ramp.
    fn recover(&mut self) -> Option<Duration> {
        self.until(StateName::HalfOpen, 0);
        loop {
            if let Circuit::Closed { ramp, .. } = self.scene.breaker.fleet {
                return ramp.map(|ramp| ramp.duration);
            }
            self.scene.end_trial(TrialOutcome::Succeeded, false);
            self.scene.tick(SERVED);
            self.tick(0);
        }
    }
}

#[test]
fn the_timeouts_of_a_stall_that_is_over_open_nothing() {
    for still_lost in [0, 3] {
        let mut backend = Stalling::new();
        backend.run(2, 10);
        backend.run(3, still_lost);
        // Few new requests accompany the timeouts, and those are served.
        for _ in 0..20 {
            let mut seen = Seen::from(SERVED);
            (seen.late, seen.counts.failures, seen.counts.slow) = (7, 7, 7);
            backend.scene.report(seen);
        }
        assert_eq!(backend.scene.breaker.version.revision, 0);
    }
}

#[test]
fn a_backend_that_keeps_losing_most_requests_opens() {
    assert!(Stalling::new().until(StateName::Open, 7) < secs(6));
}

#[test]
fn one_hanging_url_is_to_blame_only_while_the_other_traffic_goes_on() {
    for (others, state) in [(1, StateName::Closed), (0, StateName::Open)] {
        let mut scene = Stalling::new().scene;
        scene.accused.push(OutlierCandidate {
            kind: OutlierKind::Url,
            hash: 1,
            window: Window::default(),
            share: 0.3,
            share_of: 100,
        });
        for _ in 0..30 {
            let mut seen = Seen::from(NOTHING);
            seen.overdue = 5;
            // Both agents report it.
            scene.accused[0].window.add(scene.now + HOT, seen);
            scene.accused[0].window.add(scene.now + HOT, seen);
            seen.counts.requests = others;
            scene.report(seen);
        }
        assert_eq!(scene.state(), state);
    }
}

#[test]
fn a_short_stall_costs_a_short_failover_unless_it_soon_returns() {
    let mut backend = Stalling::new();
    assert!(backend.until(StateName::Open, 10) < secs(4));
    assert!(backend.until(StateName::HalfOpen, 10) < secs(4));
    assert_eq!(backend.recover(), Some(secs(6)));
    backend.run(10, 0);
    backend.until(StateName::Open, 10);
    assert!(backend.until(StateName::HalfOpen, 10) >= secs(30));
}

#[test]
fn the_wait_for_a_trial_grows_with_the_silence_unless_trials_can_be_resent() {
    for (reads, expected) in [(0.0, [2, 5, 11, 23]), (100.0, [2, 5, 5, 5])] {
        let mut backend = Stalling::new();
        for candidate in &mut backend.scene.around.candidates {
            candidate.idempotent = reads;
        }
        backend.until(StateName::Open, 10);
        let waits = [(); 4].map(|()| {
            let wait = backend.until(StateName::HalfOpen, 10);
            backend.scene.end_trial(TrialOutcome::Failed, true);
            backend.tick(10);
            wait.as_secs()
        });
        assert_eq!(waits, expected);
    }
}

#[test]
fn a_late_response_brings_the_next_trial_forward() {
    let mut backend = Stalling::new();
    backend.until(StateName::Open, 10);
    for _ in 0..8 {
        backend.until(StateName::HalfOpen, 10);
        backend.scene.end_trial(TrialOutcome::Failed, true);
        backend.tick(10);
    }
    backend.scene.tick(SERVED);
    assert!(backend.until(StateName::HalfOpen, 0) <= secs(1));
    assert_eq!(backend.recover(), Some(secs(30)));
}

#[test]
fn an_early_trial_that_never_ends_holds_up_the_next_only_briefly() {
    let mut backend = Stalling::new();
    backend.until(StateName::HalfOpen, 10);
    assert_eq!(backend.scene.lessees(), ["a"]);
    backend.run(13, 10);
    assert_eq!(backend.scene.lessees(), ["b"]);
}

#[test]
fn an_open_period_from_the_fleet_file_applies_to_a_stall_too() {
    let mut backend = Stalling::new();
    backend.explicit.open_duration = true;
    backend.until(StateName::Open, 10);
    assert_eq!(backend.until(StateName::HalfOpen, 10), secs(30));
}

#[test]
fn a_silent_backend_stays_open_when_its_standby_is_lost() {
    let mut backend = Stalling::new();
    backend.until(StateName::Open, 10);
    backend.is_alone = true;
    for _ in 0..300 {
        backend.tick(10);
        assert_ne!(backend.scene.state(), StateName::Closed);
    }
    assert_eq!(backend.recover(), None);
}
