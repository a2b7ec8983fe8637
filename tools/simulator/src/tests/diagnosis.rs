//! Tests that the condition and the location of a fault select an action that serves clients.

use super::*;

/// Returns the share of good responses with all rules, and without `rule`.
fn with_and_without(scenario: &str, rule: &str) -> [f64; 2] {
    [scenario.to_owned(), format!("{scenario} off={rule}")]
        .map(|scenario| score(Rampmeter, &scenario).good)
}

#[test]
fn cold_endpoints_keep_their_traffic_during_a_deployment() {
    let [with, without] = with_and_without("deploy agents=2", "slow.starting");
    assert!(with >= 99.8 && without < 99.0, "{with} {without}");
}

#[test]
fn a_region_that_returns_cold_keeps_its_traffic() {
    let good = score(Rampmeter, "failback agents=2 interchangeable=unset").good;
    assert!(good >= 80.0, "{good}");
}

#[test]
fn an_interchangeable_region_that_returns_cold_gains_from_not_counting_as_slow() {
    let [with, without] = with_and_without("failback agents=2", "slow.starting");
    assert!(with >= without + 10.0, "{with} {without}");
}

#[test]
fn the_first_endpoint_to_return_from_a_crash_is_not_overrun() {
    let scenario = "crashloop agents=2 lasts=24 end=70";
    let [with, without] = ["", " off=limit.few-endpoints"]
        .map(|off| sorted_good(&format!("{scenario}{off}"), 55.0..70.0)[0]);
    assert!(with >= 99.0 && without < 50.0, "{with} {without}");
}

#[test]
fn a_scale_down_that_discovery_reports_late_moves_nothing() {
    let score = score(Rampmeter, "scaledown to=2 lag=6 rate=15 regions=2 agents=8");
    assert_eq!((score.good, score.moved), (100.0, 0.0));
}

#[test]
fn an_ejection_ends_if_the_sibling_is_too_small() {
    let scenario = "pod share=0.5 requests=fixed scale=50 deadline=2 endpoints=2 cap=52 rate=40 agents=2 end=55 cancel=1";
    let [with, without] = with_and_without(scenario, "ejection.no-effect");
    assert!(with >= 62.0 && without < 58.0, "{with} {without}");
}

#[test]
fn one_sticky_client_moves_nobody() {
    let [with, without] = with_and_without("tenant end=20 warm=3", "ejection.one-client");
    assert!(with == 100.0 && without < 98.0, "{with} {without}");
}

#[test]
fn an_unready_endpoint_gives_few_wrong_responses_in_an_overload() {
    let score = score(Rampmeter, "unready+flash 2.after=5 2.lasts=10 peak=60");
    assert!(score.good >= 95.0, "{score:?}");
}

#[test]
fn a_probe_lets_reads_leave_an_endpoint_that_hangs() {
    let [with, without] = with_and_without(
        "gc pause=3 rate=8 deadline=2 end=60 agents=2",
        "retry.probe",
    );
    assert!(with > without, "{with} {without}");
}

#[test]
fn a_hung_region_gets_its_traffic_back_soon_after_it_has_healed() {
    for scenario in ["hang lasts=45", "hang+away 1.after=5 1.lasts=40 2.lasts=25"] {
        let stage = stage(&format!(
            "{scenario} regions=2 rate=15 warm=8 end=105 agents=3"
        ));
        let answers = Rampmeter.simulate(&stage, None).unwrap();
        assert!(
            Score::during(&stage, &answers, 40.0..50.0).moved > 95.0,
            "{scenario}"
        );
        assert_eq!(
            Score::during(&stage, &answers, 100.0..105.0).moved,
            0.0,
            "{scenario}"
        );
    }
}
