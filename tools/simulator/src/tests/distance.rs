//! Tests that POPs on four continents act together, and recover from any sequence of faults.

use super::*;
use crate::scenario::trouble::{Fault, Trouble};

const CONTINENTS: &str =
    "layout=continents pops=4 agents=8 regions=3 cap=0 endpoints=1 requests=fixed scale=0.2";

fn run(scenario: Scenario) -> (Arc<Stage>, crate::model::callers::Run) {
    let stage = Arc::new(Stage::new(scenario));
    let run = Rampmeter.simulate(&stage, None).unwrap();
    (stage, run)
}

#[test]
fn a_far_region_that_answers_503_gets_fewer_requests_than_behind_local_breakers() {
    let median = |more: &str| {
        let scenario = parse(&format!(
            "dead status=503 {CONTINENTS} rate=80 warm=14 end=18 {more}"
        ))
        .unwrap();
        let mut reached = [1, 2, 3, 4, 5].map(|seed| {
            run(Scenario {
                seed,
                ..scenario.clone()
            })
            .1
            .reached_dead
        });
        reached.sort_unstable();
        reached[2]
    };
    let fleet = median("plane=1");
    let alone = median("plane=0");
    assert!(fleet <= 50 && fleet < alone, "{fleet} against {alone}");
}

#[test]
fn a_longer_route_moves_nobody_to_a_region_that_is_farther_still() {
    let score = score(
        Rampmeter,
        &format!("route {CONTINENTS} rate=80 warm=15 end=40"),
    );
    assert_eq!((score.good, score.moved), (100.0, 0.0));
}

#[test]
#[ignore = "slow: .ci/slow runs this test"]
fn every_agent_returns_to_its_first_region_after_any_sequence_of_faults() {
    // The seconds needed to recover: the longest open period, the ramp, and the failover plan
    // moving traffic back at 10 % per second.
    const BACK_WITHIN: f64 = 10.0 + 5.0 + 10.0;
    for seed in 0..12 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut scenario = parse(&format!("healthy {CONTINENTS} rate=40 warm=10")).unwrap();
        scenario.yaml =
            "breaker: {open_duration: 5s, max_open_duration: 10s, ramp_duration: 5s}".to_owned();
        scenario.seed = seed;
        scenario.active = rng.bool();
        for _ in 0..rng.usize(2..6) {
            let status = [0, 500, 503][rng.usize(..3)];
            let faults = [
                Fault::Errors { share: 1.0, status },
                Fault::Errors { share: 0.5, status },
                Fault::Hang,
                Fault::Slow { times: 100.0 },
                Fault::Route { extra: 0.5 },
                Fault::BlackHole,
                Fault::PlaneUnreachable,
                Fault::PlaneUnreachable,
            ];
            scenario.troubles.push(Trouble {
                fault: rng.choice(faults).unwrap(),
                after: 15.0 * rng.f64(),
                lasts: 1.0 + 19.0 * rng.f64(),
                everywhere: rng.u8(..5) == 0,
            });
        }
        let ends = scenario
            .troubles
            .iter()
            .map(|t| scenario.start_of(t) + t.lasts);
        let back = ends.fold(0.0, f64::max) + BACK_WITHIN;
        scenario.end = back + 5.0;
        let (stage, run) = run(scenario);
        let after = Score::during(&stage, &run, back..back + 5.0);
        assert_eq!(
            (after.good, after.moved),
            (100.0, 0.0),
            "seed {seed}: {:?}",
            stage.scenario.troubles
        );
    }
}

#[test]
fn the_failures_of_one_far_caller_are_still_known_as_its_own() {
    assert!(score(Rampmeter, "17000032").good > 99.0);
}
