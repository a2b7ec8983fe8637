//! Tests that low-traffic services fail over, use evidence from other services in their region, and
//! fail back. The failure of a single endpoint must not cause a failover.

use std::sync::Arc;

use super::{parse, score};
use crate::{
    gateways::Side::Rampmeter,
    model::{Stage, callers::Answer},
    scenario::{Scenario, calls::Caller},
};

const EAST: Answer = Answer::From {
    region: 0,
    status: 200,
};

/// Returns the results of the users' requests after the warm-up.
fn answers(scenario: &str, seed: u64) -> Vec<Answer> {
    let stage = Arc::new(Stage::new(Scenario {
        seed,
        ..parse(scenario).unwrap()
    }));
    let calls = stage
        .calls
        .iter()
        .zip(Rampmeter.simulate(&stage, None).unwrap().outcomes);
    let counted =
        calls.filter(|(call, _)| call.caller == Caller::User && call.at >= stage.scenario.warm);
    counted.map(|(_, outcome)| outcome.answer).collect()
}

fn failed(answers: &[Answer]) -> usize {
    answers.iter().filter(|answer| !answer.is_good()).count()
}

#[test]
fn a_dead_region_is_left_after_ten_failures_at_any_rate_however_many_agents_share_them() {
    for (rate, fleet) in [
        (5.0, "agents=2 pops=1"),
        (5.0, "agents=40 pops=20"),
        (1.0, "agents=12 pops=4"),
        (0.3, "agents=4 pops=2"),
        (0.3, "agents=1 pops=1 plane=0"),
        (1.0 / 60.0, "agents=2 pops=1"),
    ] {
        let scenario = format!(
            "dead regions=2 {fleet} rate={rate} warm={} end={}",
            8.0 / rate,
            26.0 / rate
        );
        let answers = answers(&scenario, 1);
        let left_after = answers.iter().position(|answer| answer.is_good());
        assert!(
            left_after.is_some_and(|failures| failures <= 10),
            "{scenario}: {answers:?}"
        );
    }
}

#[test]
fn a_quiet_service_tries_its_region_with_single_requests_and_returns_to_it() {
    let answers = answers("dead regions=2 agents=3 rate=0.2 lasts=170 end=450", 1);
    assert!(failed(&answers) <= 12, "{answers:?}");
    assert_eq!(answers[answers.len() - 3..], [EAST; 3]);
}

#[test]
fn a_quiet_service_leaves_a_region_that_is_down_after_three_failures() {
    for seed in 1..=3 {
        let answers = answers("dead regions=2 rate=0.3 neighbours=4 warm=5 end=35", seed);
        assert_eq!(failed(&answers), 3, "{answers:?}");
    }
}

#[test]
fn the_death_of_one_endpoint_opens_nothing_while_its_siblings_serve() {
    for fleet in ["agents=1 pops=1", "agents=12 pops=3", "endpoints=2"] {
        let scenario = format!("crash {fleet} requests=completions scale=1.5 warm=8 end=14");
        assert_eq!(score(Rampmeter, &scenario).refused, 0.0, "{fleet}");
        assert!(
            score(Rampmeter, &format!("{scenario} regions=2")).moved < 5.0,
            "{fleet}"
        );
    }
}

#[test]
fn a_standby_that_nobody_approves_does_not_prolong_an_outage() {
    let score = super::score_with(
        "dead regions=2 warm=5 lasts=5 end=25 interchangeable=unset",
        "failover: {mode: manual}",
    );
    assert!(score.good > 65.0 && score.moved == 0.0, "{score:?}");
}
