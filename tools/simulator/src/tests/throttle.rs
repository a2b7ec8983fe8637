//! Tests a fleet in front of a backend that has a fixed capacity, and responds with 503 to the excess.

use std::ops::Range;

use super::played::Played;
use crate::model::callers::Answer;

/// When their capacity falls, these backends briefly reject everything, and would count as dead at any lower threshold.
const PATIENT: &str = "overload_rate_threshold: 1.0";

/// A backend that can serve 250 requests/s, and queues a tenth of a second.
const BACKEND: &str = "endpoints=1 requests=fixed scale=0.4 cap=250 queue=12 far=0 control=0.008";

/// Halves the capacity after 5 s, which leaves 125 requests/s.
fn halved(settings: &str, breaker: &str) -> Played {
    let scenario = format!("resize times=0.5 after=0 warm=5 end=25 rate=200 {BACKEND} {settings}");
    Played::new(&format!("{scenario} yaml=breaker: {{{breaker}}}"), 1)
}

impl Played {
    /// Returns the requests per second that the backend served, and those that reached it.
    fn rates(&self, seconds: Range<f64>) -> [f64; 2] {
        let calls = self.stage.calls.iter().zip(&self.run.outcomes);
        let calls = calls.filter(|(call, _)| seconds.contains(&call.at));
        let answers = Vec::from_iter(calls.map(|(_, outcome)| outcome.answer));
        let served = answers.iter().filter(|answer| answer.is_good());
        let sent = answers.iter().filter(|answer| **answer != Answer::Refused);
        let rates = [served.count(), sent.count()].map(|count| count as f64);
        let rates = rates.map(|count| count / (seconds.end - seconds.start));
        println!("served and sent in {seconds:?}: {rates:.0?}");
        rates
    }
}

fn assert_serves_what_it_can(fleet: &str) {
    let played = halved(fleet, PATIENT);
    let ([first, _], [served, sent]) = (played.rates(6.0..15.0), played.rates(15.0..25.0));
    assert_eq!(played.during(0.0..5.0).refused, 0.0);
    assert!(first >= 0.8 * 125.0 && served >= 0.9 * 125.0 && sent <= 1.2 * 125.0);
    assert_eq!(played.openings(), []);
}

#[test]
fn a_backend_whose_capacity_halves_is_throttled_and_serves_what_it_can() {
    assert_serves_what_it_can("agents=8 pops=4");
    assert_serves_what_it_can("agents=8 pops=4 refusal_cost=0.33");
    assert_serves_what_it_can("agents=1 pops=1 refusal_cost=0.1");
}

#[test]
#[ignore = "slow: .ci/slow runs this test"]
fn a_hundred_quiet_agents_throttle_as_well() {
    assert_serves_what_it_can("agents=100 pops=4 refusal_cost=0.1");
}

#[test]
fn a_distant_control_plane_changes_little() {
    let played = halved("agents=8 pops=4 refusal_cost=0.1 control=0.4", "");
    assert!(played.rates(10.0..25.0)[0] >= 0.85 * 125.0);
    assert_eq!(played.openings(), []);
}

#[test]
fn the_throttle_ends_within_two_seconds_of_a_recovery_and_causes_few_events() {
    for fleet in ["agents=8 pops=4", "agents=1 pops=1"] {
        let played = halved(&format!("{fleet} refusal_cost=0.1 lasts=12"), PATIENT);
        assert!(played.during(10.0..17.0).refused > 20.0);
        assert_eq!(played.during(19.0..25.0).refused, 0.0);
        assert!((1..=8).contains(&played.events("the throttle admits").len()));
        // The throttle may end once early, because its first test compares with a backend whose queue was still empty.
        assert!((1..=2).contains(&played.events("no longer throttled").len()));
    }
}

#[test]
fn a_demand_that_doubles_and_doubles_again_is_met_with_what_there_is() {
    let crowds = "flash+flash 1.peak=400 1.lasts=10 2.peak=800 2.after=10 rate=200 warm=3 end=23";
    let line = format!("{crowds} agents=8 pops=4 {BACKEND} queue=25 yaml=breaker: {{{PATIENT}}}");
    let played = Played::new(&line, 1);
    for seconds in [8.0..13.0, 18.0..23.0] {
        assert!(played.rates(seconds)[0] >= 0.9 * 250.0);
    }
    assert_eq!(played.openings(), []);
}

#[test]
fn a_backend_at_its_limit_is_left_alone() {
    let line = format!("healthy rate=250 warm=0 end=30 agents=8 pops=4 {BACKEND} queue=25");
    let played = Played::new(&line, 1);
    assert!(played.rates(0.0..30.0)[0] >= 0.95 * 250.0);
    assert_eq!(played.openings(), []);
}

/// Rejecting a request costs a third as much as serving one, and the demand is twice the capacity.
#[test]
fn a_backend_that_works_to_reject_serves_little_without_the_throttle() {
    let fleet = "agents=8 pops=4 refusal_cost=0.33 rate=240";
    let throttled = halved(fleet, PATIENT);
    assert!(throttled.rates(10.0..25.0)[0] >= 0.85 * 125.0);
    assert_eq!(throttled.openings(), []);
    let bare = halved(fleet, "overload_throttle: false");
    assert!(bare.rates(10.0..25.0)[0] < 0.5 * 125.0);
}
