//! Tests that Rampmeter leaves a working service alone, and that a short outage has a short effect.

use std::ops::Range;

use super::{parse, score, sorted_good};
use crate::{
    gateways::Side::Rampmeter,
    log::{Line, Log},
    model::Stage,
    scenario::Scenario,
    score::Score,
};

/// Returns the score within `span`, and the lines that Rampmeter logged.
fn run(words: &str, seed: u64, span: Range<f64>) -> (Score, Vec<Line>) {
    let stage = Stage::new(Scenario {
        seed,
        ..parse(words).unwrap()
    })
    .into();
    let log = Log::default();
    let run = Rampmeter.simulate(&stage, Some(&log)).unwrap();
    (Score::during(&stage, &run, span), log.lines())
}

/// Returns the times of the log lines that contain `text`.
fn times(lines: &[Line], text: &str) -> Vec<f64> {
    let has = |line: &&Line| !line.is_explanation() && line.message.contains(text);
    lines.iter().filter(has).map(|line| line.at).collect()
}

#[test]
fn the_requests_that_break_in_one_crash_open_no_breaker() {
    for seed in 1..=5 {
        let (score, lines) = run("node scale=25 rate=60 warm=8 end=12", seed, 8.0..12.0);
        assert!(
            times(&lines, "opened").is_empty() && score.moved < 2.0,
            "{seed}: {lines:?}"
        );
    }
}

#[test]
fn streams_that_have_delivered_messages_may_be_cut() {
    let (score, lines) = run(
        "watchers watchers=60 step=6 warm=8 end=20 agents=2",
        1,
        0.0..20.0,
    );
    assert!(
        times(&lines, "opened").is_empty() && score.moved < 1.0,
        "{score:?} {lines:?}"
    );
}

#[test]
fn an_endpoint_that_is_busier_than_its_siblings_keeps_its_sticky_clients() {
    let busy =
        "healthy sticky=1 requests=site scale=3.7 endpoints=8 cap=53 rate=26 end=45 agents=2";
    let (score, lines) = run(busy, 1, 0.0..45.0);
    assert!(times(&lines, "is ejected").is_empty(), "{lines:?}");
    assert_eq!(score.needless, 0.0);
}

#[test]
fn a_scanner_with_many_addresses_costs_visitors_nothing() {
    for regions in [1, 2] {
        let scenario = format!("scanner regions={regions} end=100");
        assert_eq!(sorted_good(&scenario, 70.0..100.0)[0], 100.0, "{regions}");
    }
}

#[test]
fn a_scanner_on_familiar_urls_does_not_shut_the_only_region() {
    let scan = "guesses=0 rate=2 abuse=30 end=100";
    assert!(sorted_good(&format!("scanner {scan}"), 70.0..100.0)[0] > 97.0);
    let (_, lines) = run(&format!("scanner+dead {scan} 2.after=5"), 1, 0.0..100.0);
    let opened = times(&lines, "east opened");
    assert!(opened.first().is_some_and(|at| *at > 75.0), "{opened:?}");
}

#[test]
fn a_scan_does_not_hold_up_the_return_from_an_outage() {
    let scenario = "scanner+failback regions=2 cold=1 checks=0 rate=2 2.after=5 2.lasts=5 end=135";
    let (score, lines) = run(scenario, 1, 128.0..135.0);
    assert!(times(&lines, "reduced its admitted traffic").is_empty());
    assert_eq!(score.moved, 0.0);
}

#[test]
fn an_outage_during_a_scan_opens_the_breaker() {
    let (_, lines) = run("scanner+dead regions=2 2.after=10 end=100", 1, 0.0..100.0);
    let opened = times(&lines, "east opened");
    assert!(
        opened.first().is_some_and(|at| (80.0..90.0).contains(at)),
        "{opened:?}"
    );
}

#[test]
fn slower_requests_beside_quick_ones_are_not_taken_for_a_queue() {
    for scenario in ["reports end=40", "reports cap=100 batch=8 end=40"] {
        assert!(sorted_good(scenario, 15.0..40.0)[0] >= 99.0, "{scenario}");
    }
    let beside_standby = "reports regions=2 requests=site scale=1.2 rate=15 cap=1400 end=40";
    assert!(score(Rampmeter, beside_standby).moved < 3.0);
    // Without room for them, the limit still keeps clients from waiting until they give up.
    let overloaded = score(Rampmeter, "reports cap=75 end=45");
    assert!(
        overloaded.refused > 25.0 && overloaded.late < 15.0,
        "{overloaded:?}"
    );
}

const RESTART: &str = "failback cold=1 checks=0 cap=0 rate=15 warm=8 agents=2";

#[test]
fn traffic_returns_soon_to_a_region_that_refused_connections_unless_it_is_cold() {
    let moved = |more: &str| {
        run(&format!("{RESTART} lasts=5 end=30 {more}"), 1, 26.0..30.0)
            .0
            .moved
    };
    assert_eq!(moved("cold=1"), 0.0);
    assert!((20.0..90.0).contains(&moved("cold=6")));
    assert_eq!(moved("yaml=breaker:\t{open_duration:\t30s}"), 100.0);
}

#[test]
fn slow_calls_do_not_hold_up_the_ramp_of_a_cold_region() {
    let (_, lines) = run(&format!("{RESTART} lasts=5 cold=6 end=55"), 1, 8.0..9.0);
    assert!(times(&lines, "reduced its admitted traffic").is_empty());
    assert_eq!(times(&lines, "finished ramping up").len(), 1);
}

#[test]
fn a_region_that_keeps_failing_gets_the_documented_open_period() {
    let trials = |scenario: &str| times(&run(scenario, 1, 8.0..9.0).1, "HALF_OPEN");
    let refusing = trials(&format!("{RESTART} lasts=inf rate=6 end=95"));
    let [.., before, last] = refusing[..] else {
        panic!("{refusing:?}");
    };
    assert!(refusing[0] < 10.0 && last - before >= 24.0, "{refusing:?}");
    let failing = trials("dead regions=2 rate=6 warm=8 end=48 agents=2");
    assert!(failing[0] >= 8.0 + 24.0, "{failing:?}");
}
