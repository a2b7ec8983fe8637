//! Tests evaluations during which another replica commits first or the store fails.

use fleet_rules::{
    breaker::{Input, StateName, TrialOutcome},
    controller::{ATTEMPTS, Observations, SPACING},
};

use super::scene::{NOTHING, Scene};

fn with_failed_trial() -> Scene {
    let mut scene = Scene::about_to_be_tried();
    scene.tick(NOTHING);
    scene.end_trial(TrialOutcome::Failed, false);
    scene
}

#[test]
fn a_look_that_loses_every_race_ends_and_the_next_one_follows_at_once() {
    let mut scene = with_failed_trial();
    let view = scene.view();
    let observed = Observations::new(&view, 0.5);
    let mut evaluate = scene.controller.evaluate(&observed, &scene.policy);
    let mut trials = 0;
    let mut ticks = 0;
    while let Some(decision) = evaluate.next(&scene.breaker, &scene.around, scene.now) {
        match decision.input {
            Input::Trial { .. } => trials += 1,
            Input::Tick { .. } => ticks += 1,
            other => panic!("{other:?}"),
        }
    }
    assert_eq!((trials, ticks), (ATTEMPTS, ATTEMPTS));
    assert_eq!(
        evaluate.finish(&scene.breaker, scene.now).next_evaluation,
        SPACING
    );
    scene.tick(NOTHING);
    assert_eq!(scene.state(), StateName::Open, "the result was kept");
}

#[test]
fn a_trials_result_outlasts_a_look_that_is_given_up() {
    let mut scene = with_failed_trial();
    let view = scene.view();
    let observed = Observations::new(&view, 0.5);
    let mut evaluate = scene.controller.evaluate(&observed, &scene.policy);
    assert!(
        evaluate
            .next(&scene.breaker, &scene.around, scene.now)
            .is_some()
    );
    scene.tick(NOTHING);
    assert_eq!(scene.state(), StateName::Open);
}

#[test]
fn a_lease_is_not_granted_again_after_another_replica_granted_one() {
    let mut other = Scene::about_to_be_tried();
    let mut scene = Scene::about_to_be_tried();
    other.tick(NOTHING);
    let view = scene.view();
    let observed = Observations::new(&view, 0.5);
    let mut evaluate = scene.controller.evaluate(&observed, &scene.policy);
    let mut grants = 0;
    while let Some(decision) = evaluate.next(&scene.breaker, &scene.around, other.now) {
        if matches!(decision.input, Input::Grant { .. }) {
            grants += 1;
            scene.breaker = other.breaker.clone();
            continue;
        }
        let step = scene.breaker.step(decision.input, &scene.policy, other.now);
        evaluate.applied(&step);
        scene.breaker = step.next.unwrap_or(scene.breaker);
    }
    assert_eq!(grants, 1);
}
