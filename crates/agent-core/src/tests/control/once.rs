//! Tests that a request counts once for its backend, however many endpoints it tries.

use super::*;

fn counts(rig: &mut Rig) -> [u64; 3] {
    rig.pass(millis(20));
    [Tally::Demand, Tally::Http5xx, Tally::Success].map(|tally| rig.count(tally))
}

#[test]
fn a_failure_that_another_endpoint_mends_is_none() {
    let mut rig = Rig::new();
    let owed = rig
        .ask(true)
        .expect("admitted")
        .finish_attempt(FAILED, None);
    assert_eq!(counts(&mut rig), [1, 0, 0], "it waits for what follows");
    assert_eq!(rig.backend_state().backend.in_flight(), 1);
    let permit = owed.go_on().expect("it keeps its place");
    permit.finish(OutcomeClass::Success, None);
    assert_eq!(counts(&mut rig), [1, 0, 1]);
    assert_eq!(rig.backend_state().backend.in_flight(), 0);
}

#[test]
fn where_no_other_endpoint_is_left_the_failure_is_known_at_once_and_counts_once() {
    let mut rig = Rig::new();
    let mut owed = rig
        .ask(true)
        .expect("admitted")
        .finish_attempt(FAILED, None);
    owed.count_for_backend();
    assert_eq!(counts(&mut rig), [1, 1, 0]);
    let again = owed.go_on().expect("the same once more");
    drop(again.finish_attempt(FAILED, None));
    assert_eq!(counts(&mut rig), [1, 1, 0]);
}

#[test]
fn what_another_region_mends_is_a_failure_of_the_first() {
    let mut rig = Rig::new();
    let owed = rig
        .ask(true)
        .expect("admitted")
        .finish_attempt(FAILED, None);
    owed.forget();
    assert_eq!(counts(&mut rig), [1, 1, 0]);
    assert_eq!(rig.service().counters().get(Tally::Failed), 0);
}

#[test]
fn a_trial_that_meets_a_dead_endpoint_first_goes_on_with_its_lease() {
    let mut rig = Rig::connected();
    rig.decide(half_open());
    rig.grant("l1");
    let owed = rig.ask(true).expect("a trial").finish_attempt(FAILED, None);
    let permit = owed.permit().expect("it waits");
    assert!(rig.gate.may_go_on(&rig.service(), permit));
    let permit = owed.go_on().expect("it keeps its place");
    permit.finish(OutcomeClass::Success, None);
    rig.pass(millis(20));
    let succeeded = ("l1".to_owned(), v1::TrialOutcome::Succeeded);
    assert_eq!(rig.results(), [succeeded]);
}

#[test]
fn a_breaker_that_opened_meanwhile_lets_nothing_go_on() {
    let mut rig = Rig::connected();
    let owed = rig
        .ask(true)
        .expect("admitted")
        .finish_attempt(FAILED, None);
    rig.decide(open());
    let permit = owed.permit().expect("it waits");
    assert!(!rig.gate.may_go_on(&rig.service(), permit));
}
