//! Tests whether a region can serve, and how the failover planner's view differs from the clients'
//! view.

use fleet_rules::{
    Evidence, Mode, Throttle,
    health::{Availability, is_alone},
};

use super::scene::{FAILED, SERVED, Scene};

/// Returns the region's availability as clients see it and as the failover planner sees it.
fn both(scene: &Scene, evidence: Option<&Evidence>) -> [Availability; 2] {
    [Availability::of, Availability::for_plan]
        .map(|of| of(&scene.breaker, evidence, &scene.policy, scene.now))
}

#[test]
fn a_backend_is_alone_unless_another_region_admits_and_is_neither_drained_nor_unhealthy() {
    let ramping = Availability::admitting(0.1);
    let unable = [
        Availability::admitting(0.0),
        ramping.drained(true),
        ramping.unhealthy(true),
    ];
    assert!(is_alone([]) && is_alone(unable));
    assert!(!is_alone(unable.into_iter().chain([ramping])));
}

#[test]
fn an_open_region_serves_only_in_a_mode_that_does_not_enforce() {
    let mut scene = Scene::new();
    scene.tick(FAILED);
    for (mode, serves) in [
        (Mode::Enforce, false),
        (Mode::Shadow, true),
        (Mode::Disabled, true),
    ] {
        scene.policy.mode = mode;
        assert_eq!(both(&scene, None).map(Availability::can_serve), [serves; 2]);
    }
}

#[test]
fn the_plan_leaves_out_the_throttle_and_learns_no_capacity_under_it() {
    let mut scene = Scene::new();
    assert!(both(&scene, None)[1].shows_capacity());
    scene.breaker.throttle = Some(Throttle {
        admission: 0.5,
        since: scene.now,
        changed: scene.now,
        told: 0.5,
    });
    assert_eq!(both(&scene, None).map(Availability::admission), [0.5, 1.0]);
    assert!(!both(&scene, None)[1].shows_capacity());
}

#[test]
fn the_plan_leaves_out_the_worst_witness() {
    let mut scene = Scene::new();
    let mut evidence = scene.tick(SERVED).verdict.evidence;
    evidence.overall.nats = 20.0;
    assert_eq!(
        both(&scene, Some(&evidence)).map(Availability::is_failing),
        [true, false]
    );
    evidence.score.nats = 20.0;
    assert_eq!(
        both(&scene, Some(&evidence)).map(Availability::can_serve),
        [false; 2]
    );
}
