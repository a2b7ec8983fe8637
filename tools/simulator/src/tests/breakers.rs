//! Tests how many requests a failed backend gets, and which failures leave its breaker closed.

use super::played::Played;
use crate::{
    model::callers::Answer,
    scenario::trouble::Fault::{self, Errors},
};

/// One endpoint close to the agents, which responds in a millisecond.
pub(super) const NEAR: &str = "endpoints=1 far=0 control=0.008 requests=fixed scale=0.05";

const DEAD: Fault = Errors {
    share: 1.0,
    status: 500,
};

/// Returns the median and the highest number of requests that a dead region gets, over five seeds.
fn reached(fleet: &str, yaml: &str) -> [u32; 2] {
    let mut all = [1, 2, 3, 4, 5].map(|seed| {
        let line = format!("dead regions=2 warm=2.5 end=3.2 {NEAR} {fleet} yaml={yaml}");
        let played = Played::new(&line, seed);
        assert_eq!(played.events("opened for the fleet").len(), 1);
        played.run.reached_dead
    });
    all.sort_unstable();
    println!("{all:?}");
    [all[2], all[4]]
}

#[test]
fn a_dead_backend_gets_about_a_dozen_requests_from_the_whole_fleet() {
    for (fault, yaml, most) in [
        ("status=500", "", [15, 25]),
        (
            "status=503",
            "breaker: {overload_throttle: false}",
            [15, 25],
        ),
        ("status=503", "", [18, 40]),
        ("status=503 control=0.07", "", [45, 65]),
    ] {
        let [median, worst] = reached(&format!("agents=20 pops=4 rate=200 {fault}"), yaml);
        assert!(median <= most[0] && worst <= most[1]);
    }
}

#[test]
#[ignore = "slow: .ci/slow runs this test"]
fn small_and_large_fleets_decide_as_well() {
    for (fleet, most) in [
        ("agents=1 pops=1 rate=200", 11),
        ("agents=5 pops=1 rate=200", 14),
        ("agents=6 pops=3 rate=200", 16),
        ("agents=300 pops=20 rate=200", 25),
        ("agents=300 pops=20 rate=2000", 90),
    ] {
        assert!(reached(fleet, "")[0] <= most);
    }
}

/// The backend accepts a fixed number of requests each second and rejects the rest: only a few at
/// first, and eventually one in twenty.
#[test]
fn a_backend_with_a_quota_for_each_second_is_not_opened() {
    for (seed, pops) in [(1, 1), (2, 4)] {
        let line = format!("healthy regions=2 agents=8 pops={pops} rate=500 warm=0 end=18 {NEAR}");
        let played = Played::edited(&line, seed, |stage| {
            stage.scenario.troubles.extend((1..18).map(|second| {
                let (second, share, status) = (f64::from(second), 1.0, 503);
                let lasts = f64::min(0.003 * second, 0.045);
                let rejections = Errors { share, status }.lasting(lasts);
                rejections.after(second + 1.0 - lasts)
            }));
        });
        assert_eq!(played.openings(), []);
    }
}

#[test]
fn random_failures_open_nothing() {
    for (fault, seconds) in [
        ("share=0.02 regions=2 agents=8 pops=4 rate=200", 30),
        ("share=0.1 regions=2 rate=45", 50),
        ("share=0.2 regions=2 rate=45", 50),
        // The only region serves all that it can.
        ("share=0.3 rate=45", 50),
        ("share=0.4 rate=45", 50),
    ] {
        let line = format!("errors {fault} lasts=inf warm=10 end={seconds} {NEAR}");
        assert_eq!(Played::new(&line, 1).openings(), []);
    }
}

/// One instance of twenty dies. Its failures are reported before the successes of the others.
#[test]
fn a_small_part_that_begins_to_fail_opens_nothing_in_a_large_fleet() {
    for pops in [2, 20] {
        let fleet = format!("regions=2 agents=200 pops={pops} rate=2000 {NEAR}");
        let line = format!("errors share=0.05 {fleet} warm=2.213 end=3.5");
        assert_eq!(Played::new(&line, 1).openings(), []);
    }
}

#[test]
fn a_flapping_backend_fails_few_requests_and_is_left_alone_for_longer_each_time() {
    let line = format!(
        "healthy agents=6 pops=3 rate=100 warm=5 end=65 {NEAR} yaml=breaker: {{open_duration: 2s}}"
    );
    for seed in 1..=2 {
        let played = Played::edited(&line, seed, |stage| {
            let flaps = (0..30).map(|nth| DEAD.lasting(1.0).after(2.0 * f64::from(nth)));
            stage.scenario.troubles.extend(flaps);
        });
        let outcomes = played.run.outcomes.iter();
        let failed = outcomes.filter(|one| matches!(one.answer, Answer::From { status: 500, .. }));
        let failed = failed.count();
        let opened = played.events("shop/east opened");
        let trials = played.events("became HALF_OPEN");
        let periods = Vec::from_iter(opened.iter().zip(trials).map(|(from, to)| to.at - from.at));
        println!("{failed} requests failed, open for {periods:.1?}");
        assert!(failed <= 300);
        assert!(periods[periods.len() - 1] > 2.0 * periods[0]);
    }
}

#[test]
fn while_the_breaker_is_open_only_trial_requests_reach_the_backend() {
    let fleet = format!("regions=2 agents=12 pops=3 rate=50 {NEAR}");
    let line = format!("dead {fleet} warm=5 end=50 yaml=breaker: {{open_duration: 2s}}");
    let played = Played::new(&line, 1);
    let since = played.openings()[0].at + 0.1;
    let calls = played.stage.calls.iter().zip(&played.run.outcomes);
    let failed = calls.filter(|(call, outcome)| call.at > since && !outcome.answer.is_good());
    let trials = played.events("because a trial request failed").len();
    // Open periods of 2, 4, 8 and 16 seconds give four rounds, with one trial request each.
    assert_eq!(trials, 4);
    assert!(failed.count() <= trials);
}

#[test]
fn trials_stay_within_their_limit_and_the_fleet_heals_while_its_processes_and_store_fail() {
    for (seed, trials) in [(1, 1), (2, 2)] {
        let line = format!(
            "db+errors+kill+kill+timeouts regions=2 both=0 agents=6 pops=3 rate=15 control=0.2 \
             requests=tail 1.lasts=21 2.after=21 2.lasts=9 2.share=0.6 3.after=4 4.of=agent 4.after=9 \
             5.after=2 warm=5 end=110 yaml=breaker: {{open_duration: 1s, max_open_duration: 8s, \
             ramp_duration: 5s, half_open_max_trials: {trials}}}"
        );
        let played = Played::new(&line, seed);
        assert_eq!(played.run.violations, [""; 0]);
        assert!(played.events("may send one trial request").len() >= 2);
        // A lease that was lost delays the next trial until it expires.
        assert_eq!(played.during(100.0..110.0).moved, 0.0);
    }
}
