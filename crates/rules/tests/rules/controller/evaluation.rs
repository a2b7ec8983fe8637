//! Tests how the controller evaluates evidence, learns the baseline, and schedules the next
//! evaluation.

use std::assert_matches;
use std::time::Duration;

use fleet_rules::{
    BreakerPolicy, Circuit, Counts,
    breaker::{BreakerEvent, StateName},
    controller::{CALM, HOT},
    explain,
};

use super::scene::{FAILED, NOTHING, REFUSED, SERVED, Scene, secs};

#[test]
fn a_healthy_backend_costs_one_look_a_second_no_commit_and_no_pass_over_the_agents() {
    let mut scene = Scene::new();
    assert_eq!(scene.run(secs(20), SERVED).next_evaluation, CALM);
    assert_eq!(scene.breaker.version.revision, 0);
    assert_eq!(scene.around.costly_questions.get(), 0);
}

#[test]
fn an_unused_backend_is_looked_at_seldom_unless_it_has_health_checks() {
    let mut scene = Scene::new();
    scene.idle_interval = Some(secs(10));
    assert_eq!(scene.tick(NOTHING).next_evaluation, secs(10));
    scene.check_interval = Some(secs(5));
    assert_eq!(scene.tick(NOTHING).next_evaluation, CALM);
}

#[test]
fn an_open_backend_is_looked_at_often_and_when_its_open_period_ends() {
    let mut scene = Scene::new();
    assert_eq!(scene.tick(FAILED).next_evaluation, HOT);
    assert_eq!(scene.state(), StateName::Open);
    let ends = scene.breaker.fleet.changes_at().expect("it is open");
    scene.now = ends - HOT - Duration::from_millis(40);
    let conclusion = scene.tick(NOTHING);
    assert_eq!(conclusion.wake_at, Some(ends));
    assert_eq!(conclusion.next_evaluation, Duration::from_millis(41));
}

#[test]
fn the_blast_radius_limit_turns_a_trip_into_an_event() {
    let mut scene = Scene::new();
    scene.around.at_blast_limit = true;
    let conclusion = scene.tick(FAILED);
    assert_eq!(scene.state(), StateName::Closed);
    assert_matches!(
        scene.happenings[..],
        [BreakerEvent::ShadowTrip { limited: true, .. }]
    );
    assert_eq!(conclusion.next_evaluation, HOT);
}

/// Returns a scene in which 80 % of the latest requests failed, just below the 90 % that would open
/// the breaker. The failures share a time slot with successes.
fn just_short_of_opening() -> Scene {
    let mut scene = Scene::new();
    scene.policy = scene.policy.alone();
    scene.run(secs(2), SERVED);
    scene.tick(Counts {
        failures: 8,
        ..FAILED
    });
    assert_eq!(scene.state(), StateName::Closed);
    scene
}

#[test]
fn it_opens_when_the_local_breakers_of_all_its_agents_have_and_says_so() {
    let mut scene = just_short_of_opening();
    scene.open_locally = 1;
    scene.tick(NOTHING);
    assert_eq!(scene.state(), StateName::Closed);
    scene.open_locally = 2;
    let evidence = scene.tick(NOTHING).verdict.evidence;
    assert_eq!(scene.state(), StateName::Open);
    assert_eq!(
        explain::evidence(&evidence),
        "16 of 20 requests failed since the problem began; the local breakers of all agents are open"
    );
}

#[test]
fn open_local_breakers_open_nothing_without_a_failure_in_the_last_second() {
    let mut scene = just_short_of_opening();
    scene.run(secs(2), NOTHING);
    scene.policy = BreakerPolicy {
        failure_rate_threshold: 0.9,
        ..BreakerPolicy::default()
    };
    scene.open_locally = 2;
    scene.tick(NOTHING);
    assert_eq!(scene.state(), StateName::Closed);
}

#[test]
fn only_fresh_failures_that_lack_witnesses_are_about_to_open_it() {
    let mut scene = Scene::new();
    scene.agents_reporting = 0;
    assert!(!scene.tick(SERVED).is_about_to_open);
    assert!(scene.tick(FAILED).is_about_to_open);
    assert!(!scene.run(secs(1), FAILED).is_about_to_open);
    assert_eq!(scene.state(), StateName::Closed);
}

#[test]
fn reports_are_wanted_while_only_their_absence_keeps_a_refusing_backend_closed() {
    let mut scene = Scene::new();
    assert!(!scene.run(secs(2), SERVED).wanted_reports);
    scene.heard = Some(scene.now);
    scene.tick(REFUSED);
    assert!(scene.tick(REFUSED).wanted_reports);
    assert_eq!(scene.state(), StateName::Closed);
    scene.heard = None;
    assert!(!scene.tick(REFUSED).wanted_reports);
    assert_eq!(scene.state(), StateName::Open);
}

#[test]
fn a_retry_after_counts_where_two_agents_saw_it() {
    let long = Some(secs(200));
    for (seen, open_for) in [([long, None], secs(30)), ([long, long], secs(200))] {
        let mut scene = Scene::new();
        scene.retry_after = seen;
        scene.tick(FAILED);
        let Circuit::Open { since, until, .. } = scene.breaker.fleet else {
            panic!("{:?}", scene.breaker.fleet);
        };
        assert_eq!(since.until(until), open_for);
    }
}

#[test]
fn the_baseline_learns_each_second_once_and_five_seconds_late() {
    let mut scene = Scene::new();
    scene.run(secs(4), SERVED);
    assert_eq!(scene.controller.baseline().requests, 0);
    scene.run(secs(6), SERVED);
    let before = scene.controller.baseline().requests;
    scene.run(secs(3), SERVED);
    assert_eq!(scene.controller.baseline().requests - before, 3 * 200);
}

#[test]
fn failures_that_open_nothing_do_not_become_normal() {
    let mut scene = Scene::new();
    scene.policy = scene.policy.alone();
    scene.run(secs(10), SERVED);
    scene.run(
        secs(30),
        Counts {
            failures: 7,
            ..SERVED
        },
    );
    assert_eq!(scene.state(), StateName::Closed);
    assert_eq!(scene.controller.baseline().failures, 0);
}

#[test]
fn what_a_drill_opened_closes_at_once_when_it_ends() {
    let mut scene = Scene::new();
    scene.run(secs(1), FAILED);
    scene.around.drill_ended = true;
    scene.tick(NOTHING);
    assert!(scene.breaker.is_at_rest());
}
