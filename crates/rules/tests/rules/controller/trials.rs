//! Tests trial leases, health checks that count as trials, and HALF_OPEN circuits without demand.

use fleet_rules::{
    breaker::{StateName, TrialOutcome},
    controller::{HOT, IDLE_FOR},
};

use super::scene::{NOTHING, Scene, secs};

#[test]
fn agents_take_turns_with_one_lease_until_three_successes_close_it() {
    let mut scene = Scene::about_to_be_tried();
    for agent in ["a", "b", "a"] {
        scene.run(secs(1), NOTHING);
        assert_eq!(scene.lessees(), [agent]);
        scene.end_trial(TrialOutcome::Succeeded, false);
    }
    scene.tick(NOTHING);
    assert_eq!(scene.state(), StateName::Closed);
}

#[test]
fn one_look_grants_as_many_leases_as_the_policy_allows() {
    let mut scene = Scene::about_to_be_tried();
    scene.policy.half_open_max_trials = 2;
    scene.tick(NOTHING);
    assert_eq!(scene.lessees(), ["a", "b"]);
}

#[test]
fn a_slow_trial_fails_only_what_was_opened_for_slowness() {
    for (for_slowness, state) in [(true, StateName::Open), (false, StateName::HalfOpen)] {
        let mut scene = Scene::about_to_be_tried();
        scene.breaker.slow = for_slowness;
        scene.tick(NOTHING);
        scene.end_trial(TrialOutcome::Succeeded, true);
        scene.tick(NOTHING);
        assert_eq!(scene.state(), state);
    }
}

#[test]
fn a_lease_that_is_not_used_goes_to_another_agent() {
    let mut scene = Scene::about_to_be_tried();
    scene.around.idle_for = IDLE_FOR - HOT;
    scene.run(secs(1), NOTHING);
    assert_eq!(scene.lessees(), ["a"]);
    scene.around.idle_for = IDLE_FOR;
    scene.tick(NOTHING);
    assert_eq!(scene.lessees(), ["b"]);
}

#[test]
fn while_every_endpoint_is_unhealthy_no_request_is_a_trial_up_to_the_longest_open_period() {
    let mut scene = Scene::about_to_be_tried();
    scene.around.unhealthy = true;
    scene.run(scene.policy.max_open_duration, NOTHING);
    assert!(scene.lessees().is_empty());
    scene.tick(NOTHING);
    assert_eq!(scene.lessees(), ["a"]);
}

#[test]
fn successful_probes_are_trials_only_without_demand() {
    for (wanted, state) in [(false, StateName::Closed), (true, StateName::HalfOpen)] {
        let mut scene = Scene::about_to_be_tried();
        scene.check_interval = Some(secs(1));
        // Prevent trial leases, because health checks do not count while one is outstanding.
        scene.around.unhealthy = true;
        scene.around.candidates.retain(|_| wanted);
        for _ in 0..5 {
            scene.around.probe_succeeded = Some(scene.now);
            scene.run(secs(1), NOTHING);
        }
        assert_eq!(scene.state(), state);
    }
}

fn unwanted() -> Scene {
    let mut scene = Scene::about_to_be_tried();
    scene.policy.open_duration = secs(1);
    scene.around.candidates.clear();
    scene
}

#[test]
fn a_backend_that_nobody_wants_for_ten_seconds_closes_without_a_ramp() {
    let mut scene = unwanted();
    scene.run(secs(10), NOTHING);
    assert_eq!(scene.state(), StateName::HalfOpen);
    scene.tick(NOTHING);
    assert!(scene.breaker.is_steady());
}

#[test]
fn it_stays_half_open_while_agents_do_not_report_or_health_checks_decide() {
    let mut silent = unwanted();
    let mut checked = unwanted();
    silent.agents_reporting = 0;
    checked.check_interval = Some(secs(5));
    for mut scene in [silent, checked] {
        scene.run(secs(60), NOTHING);
        assert_eq!(scene.state(), StateName::HalfOpen);
    }
}
