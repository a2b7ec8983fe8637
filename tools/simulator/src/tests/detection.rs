//! Tests how quickly the breaker of a failed backend opens, and that rare failures and a brief burst
//! of 503s do not open it.

use std::sync::Arc;

use super::{parse, score};
use crate::{
    gateways::Side::{Plain, Rampmeter},
    log::Log,
    model::{Stage, callers::Answer},
    scenario::Scenario,
    score::Score,
};

/// Returns Rampmeter's mean of `figure` over `seeds` seeds, with two nearby regions that respond in
/// a millisecond.
fn mean(scenario: &str, seeds: u32, figure: fn(&Score) -> f64) -> f64 {
    let near = "regions=2 endpoints=1 control=0.004 requests=fixed scale=0.05";
    let scenario = parse(&format!("{scenario} {near}")).unwrap();
    let figures = (1..=seeds).map(|seed| {
        let stage = Arc::new(Stage::new(Scenario {
            seed: seed.into(),
            ..scenario.clone()
        }));
        figure(&Score::of(
            &stage,
            &Rampmeter.simulate(&stage, None).unwrap(),
        ))
    });
    figures.sum::<f64>() / f64::from(seeds)
}

#[test]
fn the_fleet_leaves_a_dead_region_sooner_than_agents_alone_and_a_plain_proxy_never() {
    let scenario = "dead regions=2 agents=20 pops=4 rate=200 warm=5 end=8";
    let fleet = score(Rampmeter, scenario);
    let alone = score(Rampmeter, &format!("{scenario} plane=0"));
    assert!(fleet.reached_dead <= 25.0, "{fleet:?}");
    assert!(alone.reached_dead > 3.0 * fleet.reached_dead, "{alone:?}");
    assert!(fleet.moved > 95.0 && alone.moved > 60.0);
    assert_eq!(score(Plain, scenario).good, 0.0);
}

#[test]
fn a_backend_that_hangs_opens_within_an_eighth_of_a_second_of_its_first_time_out() {
    let scenario = "hang agents=20 pops=4 rate=200 endpoints=1 control=0.004 requests=fixed scale=0.05 \
                 warm=2.5 end=3.5 deadline=1";
    for seed in 1..=5 {
        let mut scenario = parse(scenario).unwrap();
        scenario.seed = seed;
        scenario.yaml = "timeouts: {response_headers: 500ms}".into();
        let stage = Arc::new(Stage::new(scenario));
        let log = Log::default();
        Rampmeter.simulate(&stage, Some(&log)).unwrap();
        let mut lines = log.lines().into_iter();
        let opened = lines.find(|line| line.message.contains("opened for the fleet"));
        let after = opened.map(|line| line.at - 3.0);
        assert!(after.is_some_and(|after| after < 0.125), "{after:?}");
    }
}

#[test]
fn a_backend_that_resets_connections_fails_a_handful_of_requests() {
    let scenario = "dead status=0 agents=20 pops=4 rate=200 endpoints=1 far=0 control=0.004 \
                 requests=fixed scale=0.05 warm=2.5 end=3.5";
    let mut failed = [1, 2, 3, 4, 5].map(|seed| {
        let mut scenario = parse(scenario).unwrap();
        scenario.seed = seed;
        scenario.yaml = "breaker: {open_duration: 30s}".into();
        let run = Rampmeter.simulate(&Arc::new(Stage::new(scenario)), None);
        let answers = run.unwrap().outcomes.into_iter().map(|one| one.answer);
        answers
            .filter(|answer| !answer.is_good() && *answer != Answer::Refused)
            .count()
    });
    failed.sort_unstable();
    assert!(
        failed[0] > 0 && failed[2] <= 15 && failed[4] <= 25,
        "{failed:?}"
    );
}

#[test]
fn one_per_cent_of_failures_causes_no_rejection_in_a_minute() {
    let scenario = "errors share=0.01 lasts=inf agents=8 pops=4 rate=100 endpoints=1 requests=fixed \
                 scale=0.05 warm=2 end=62";
    let score = score(Rampmeter, scenario);
    assert!(
        score.refused == 0.0 && (98.0..100.0).contains(&score.good),
        "{score:?}"
    );
}

#[test]
fn a_pop_votes_with_one_witness_if_many_pops_see_failures() {
    let scenario = "dead agents=100 pops=20 rate=400 warm=2.5 end=3";
    let reached = mean(scenario, 2, |score| score.reached_dead);
    // Without the detection rule under test, 48 requests reach the failed backend.
    assert!(reached < 36.0, "{reached:.0}");
}

#[test]
#[ignore = "slow: .ci/slow runs this test"]
fn an_onset_within_a_slot_does_not_delay_the_opening() {
    let scenario = "dead agents=40 pops=20 rate=2000 warm=2.517 end=3";
    let reached = mean(scenario, 10, |score| score.reached_dead);
    // Without the detection rule under test, 63 requests reach the failed backend.
    assert!(reached < 56.0, "{reached:.0}");
}

#[test]
fn everyday_503s_do_not_delay_the_opening_of_a_backend_that_refuses_everything() {
    let scenario = "errors+dead status=503 1.share=0.01 1.lasts=inf 2.after=2 agents=20 pops=4 \
                 rate=400 warm=2 end=5.5";
    let reached = mean(scenario, 2, |score| score.reached_dead);
    // Without the detection rule under test, 251 requests reach the failed backend.
    assert!(reached < 60.0, "{reached:.0}");
}

#[test]
#[ignore = "slow: .ci/slow runs this test"]
fn a_part_of_hundreds_of_agents_shows_that_a_backend_refuses_everything() {
    let scenario = "dead status=503 agents=400 pops=4 rate=800 warm=2 end=3";
    let reached = mean(scenario, 1, |score| score.reached_dead);
    // Without the detection rule under test, 147 requests reach the failed backend.
    assert!(reached < 90.0, "{reached:.0}");
}

#[test]
fn bursts_of_503s_that_last_40_ms_move_few_requests() {
    let scenario = "errors+errors status=503 share=1 lasts=0.04 2.after=0.6 agents=8 pops=4 rate=400 \
                 warm=2 end=4";
    let moved = mean(scenario, 10, |score| score.moved);
    // Without the rule under test, one seed opens the breaker, which raises the mean share of moved
    // requests to 14 %.
    assert!(moved < 8.0, "{moved:.1}");
}
