//! Tests scenarios in which the agents are Envoys or HAProxys.

use super::score;
use crate::{
    compare::{self, Compared},
    gateways::Side::{Envoy, Rampmeter},
    scenario::{AgentKind, Scenario},
};

fn compare_served(scenarios: impl Iterator<Item = Scenario>) -> Vec<Compared> {
    let compared = compare::all(&Vec::from_iter(scenarios)).unwrap();
    compared.into_iter().map(Compared::ignoring_moves).collect()
}

#[test]
#[ignore = "slow: .ci/slow runs this test"]
fn callers_of_envoys_and_haproxys_seldom_fare_worse_than_without_us_and_never_much() {
    let is_small =
        |scenario: &Scenario| scenario.agents <= 4 && scenario.rate <= 25.0 && !scenario.tell;
    for kind in [AgentKind::Envoy, AgentKind::Haproxy] {
        let scenarios = (200_001..)
            .map(Scenario::draw)
            .filter(is_small)
            .take(30)
            .map(|scenario| Scenario { kind, ..scenario });
        let compared = compare_served(scenarios);
        let leads = Vec::from_iter(compared.iter().map(|run| (run.scenario.seed, run.lead())));
        assert!(
            leads.iter().all(|(_, lead)| *lead >= -12.0),
            "{kind:?}: {leads:.1?}"
        );
        // A single run varies by more than three points, so repeat each losing scenario with four
        // more seeds.
        let behind = compared
            .iter()
            .filter(|run| run.lead() < -3.0)
            .filter(|run| {
                let again = (1..=4).map(|seed| Scenario {
                    seed,
                    ..run.scenario.clone()
                });
                let again = compare_served(again);
                again
                    .iter()
                    .fold(run.lead(), |sum, other| sum + other.lead())
                    / 5.0
                    < -3.0
            });
        assert!(behind.count() <= 2, "{kind:?}: {leads:.1?}");
    }
}

#[test]
fn they_leave_a_dead_region_together() {
    let scenario = "dead regions=2 endpoints=1 agents=20 pops=4 rate=200 control=0.004 requests=fixed scale=0.05 warm=4 end=7";
    assert!(score(Envoy, scenario).reached_dead >= 100.0);
    for (kind, most) in [("envoy", 40.0), ("haproxy", 120.0)] {
        let score = score(Rampmeter, &format!("{scenario} kind={kind}"));
        assert!(score.reached_dead <= most, "{kind}: {score:?}");
    }
}

#[test]
fn neither_refuses_the_callers_of_a_backend_that_serves_a_few() {
    for kind in ["envoy", "haproxy"] {
        let score = score(
            Rampmeter,
            &format!("errors share=0.92 rate=100 endpoints=1 warm=5 end=20 kind={kind}"),
        );
        assert_eq!(score.refused, 0.0, "{kind}");
    }
}

#[test]
fn traffic_returns_from_a_standby_that_fills_or_that_its_callers_leave() {
    assert!(score(Rampmeter, "17000971 kind=envoy").good >= 95.0);
    assert!(score(Rampmeter, "79 kind=haproxy").good >= 85.0);
}

#[test]
fn envoys_stop_refusing_when_a_trial_has_to_wait() {
    let [steered, alone] = [Rampmeter, Envoy].map(|side| score(side, "17000781 kind=envoy"));
    assert!(
        steered.good > alone.good - 3.0 && steered.refused < 15.0,
        "{steered:?}"
    );
}
