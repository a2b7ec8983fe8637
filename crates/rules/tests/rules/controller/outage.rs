//! Tests that an open backend is tried again quickly while its clients have no other region.

use std::time::Duration;

use fleet_rules::{
    breaker::{StateName, TrialOutcome},
    controller::HOT,
    policy::Explicit,
};

use super::scene::{FAILED, NOTHING, SERVED, SLOW, Scene, secs};

/// Runs one tick with the policy that the controller selects for the situation.
fn tick(scene: &mut Scene, is_alone: bool, explicit: Explicit) {
    scene.select_policy(explicit, is_alone);
    scene.tick(NOTHING);
}

fn opened() -> Scene {
    let mut scene = Scene::new();
    scene.run(secs(1), SERVED);
    while scene.state() == StateName::Closed {
        scene.tick(FAILED);
    }
    scene
}

/// Returns the time until the given number of trial leases is outstanding.
fn until_leases(scene: &mut Scene, leases: usize, is_alone: bool, explicit: Explicit) -> Duration {
    let began = scene.now;
    while scene.lessees().len() < leases {
        tick(scene, is_alone, explicit);
    }
    scene.now.since(began)
}

#[test]
fn it_is_tried_within_a_tenth_of_its_age_and_a_second_and_one_success_admits_all() {
    let mut scene = opened();
    let began = scene.now;
    while scene.now.since(began) < secs(300) {
        let allowed = (scene.now.since(began) / 10 + secs(1)).min(secs(6));
        assert!(until_leases(&mut scene, 1, true, Explicit::default()) <= allowed);
        assert_eq!(scene.lessees().len(), 1);
        scene.end_trial(TrialOutcome::Failed, false);
        tick(&mut scene, true, Explicit::default());
    }
    until_leases(&mut scene, 1, true, Explicit::default());
    scene.end_trial(TrialOutcome::Succeeded, false);
    tick(&mut scene, true, Explicit::default());
    assert!(scene.breaker.is_unrestricted());
}

#[test]
fn it_stays_open_while_others_serve_and_is_tried_at_once_when_they_are_full() {
    let mut scene = opened();
    for _ in 0..200 {
        tick(&mut scene, false, Explicit::default());
    }
    assert_eq!(scene.state(), StateName::Open);
    assert_eq!(until_leases(&mut scene, 1, true, Explicit::default()), HOT);
}

#[test]
fn a_trial_that_hangs_holds_up_no_other_unless_the_file_limits_them() {
    let mut scene = opened();
    until_leases(&mut scene, 1, true, Explicit::default());
    assert!(until_leases(&mut scene, 2, true, Explicit::default()) <= secs(1));
    let mut scene = opened();
    let explicit = Explicit {
        trials: true,
        open_duration: true,
        ..Default::default()
    };
    assert!(until_leases(&mut scene, 1, true, explicit) >= secs(4));
    for _ in 0..100 {
        tick(&mut scene, true, explicit);
        assert_eq!(scene.lessees().len(), 1);
    }
}

#[test]
fn agents_that_seldom_see_a_request_get_leases_together() {
    let mut scene = opened();
    scene
        .around
        .candidates
        .iter_mut()
        .for_each(|agent| agent.demand = 0.5);
    until_leases(&mut scene, 1, true, Explicit::default());
    assert_eq!(scene.lessees(), ["a", "b"]);
}

#[test]
fn slow_calls_open_it_only_when_they_outlast_a_pause() {
    let mut scene = Scene::new();
    scene.run(secs(5), SERVED);
    scene.run(secs(1), SLOW);
    scene.run(secs(5), SERVED);
    assert_eq!(scene.breaker.version.revision, 0);
    scene.run(secs(3), SLOW);
    assert_eq!(scene.state(), StateName::Open);
}
