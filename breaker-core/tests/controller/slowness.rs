//! Slow because of load, or whatever the load.

use std::time::Duration;

use breaker_core::{TripReason, breaker::StateName, controller::HOT};

use crate::scene::{SERVED, SLOW, Scene, secs};

/// Calls become slow, and so many more wait with each tick, for so many ticks.
fn slow_down(scene: &mut Scene, more_waiting: u64, ticks: u32) {
    scene.run(secs(5), SERVED);
    (scene.took, scene.waiting) = (Duration::from_millis(500), 100);
    for _ in 0..ticks {
        scene.waiting += more_waiting;
        assert_eq!(scene.tick(SLOW).next_look, HOT);
    }
}

#[test]
fn a_backend_that_is_slow_whatever_the_load_opens_after_a_second_of_watching() {
    let mut scene = Scene::new();
    slow_down(&mut scene, 0, 9);
    assert_eq!(scene.state(), StateName::Closed);
    let conclusion = scene.run(3 * HOT, SLOW);
    assert_eq!(scene.state(), StateName::Open);
    assert_eq!(conclusion.verdict.evidence.rule, TripReason::SlowCallRate);
}

#[test]
fn a_growing_queue_is_metered_and_the_meter_ends_with_it() {
    let mut scene = Scene::new();
    slow_down(&mut scene, 10, 20);
    assert!(scene.breaker.is_metered_for_slowness());
    // The queue drains, and quick calls outweigh the slow ones.
    for _ in 0..10 {
        scene.waiting -= 25;
        scene.tick(SERVED);
    }
    (scene.took, scene.waiting) = (Duration::from_millis(10), 2);
    scene.run(secs(10), SERVED);
    assert!(scene.breaker.is_at_rest(), "{:?}", scene.breaker);
}

#[test]
fn a_share_that_hardly_moves_is_not_committed_again() {
    let mut scene = Scene::new();
    slow_down(&mut scene, 10, 15);
    let revision = scene.breaker.version.revision;
    scene.run(secs(1), SLOW);
    assert!(scene.breaker.is_metered_for_slowness());
    assert_eq!(scene.breaker.version.revision, revision);
}

#[test]
fn a_replica_that_does_not_meter_does_not_open_for_load_either() {
    let mut scene = Scene::new();
    scene.around.another_replica_meters = true;
    slow_down(&mut scene, 10, 30);
    assert_eq!(scene.breaker.version.revision, 0);
}

#[test]
fn it_opens_when_less_load_does_not_help() {
    let mut scene = Scene::new();
    slow_down(&mut scene, 10, 55);
    assert_eq!(scene.state(), StateName::Open);
}
