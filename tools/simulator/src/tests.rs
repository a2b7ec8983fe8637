//! Tests that the models behave as documented, and that Rampmeter runs in them.

mod breakers;
mod broken_agents;
mod capacity;
mod detection;
mod diagnosis;
mod distance;
mod explanations;
mod harmless;
mod healthy;
mod kinds;
mod ordinary;
mod overload;
mod played;
mod quiet;
mod regression;
mod replicas;
mod rules;
mod sharing;
mod site;
mod sizes;
mod standbys;
mod throttle;
mod writes;

use std::sync::Arc;

use clap::Parser;

use crate::{
    Command,
    gateways::Side::{self, Envoy, Plain, Rampmeter},
    log::Log,
    model::Stage,
    scenario::{
        Scenario,
        named::{NAMED, TABLE},
    },
    score::Score,
};

fn parse(words: &str) -> anyhow::Result<Scenario> {
    Scenario::parse(&Vec::from_iter(words.split(' ')), 1)
}

fn stage(words: &str) -> Arc<Stage> {
    Arc::new(Stage::new(parse(words).unwrap()))
}

/// Returns the median of Rampmeter's shares of good responses within `span`, over three seeds.
fn median_good(words: &str, span: std::ops::Range<f64>) -> f64 {
    sorted_good(words, span)[1]
}

/// Returns those three shares, lowest first.
fn sorted_good(words: &str, span: std::ops::Range<f64>) -> [f64; 3] {
    let mut all = [1, 2, 3].map(|seed| {
        let scenario = Scenario::parse(&Vec::from_iter(words.split(' ')), seed).unwrap();
        let stage = Arc::new(Stage::new(scenario));
        Score::during(
            &stage,
            &Rampmeter.simulate(&stage, None).unwrap(),
            span.clone(),
        )
        .good
    });
    all.sort_by(f64::total_cmp);
    all
}

fn score(side: Side, words: &str) -> Score {
    let stage = stage(words);
    Score::of(&stage, &side.simulate(&stage, None).unwrap())
}

/// Returns Rampmeter's score with the line `yaml` added to the service's configuration.
fn score_with(scenario: &str, yaml: &str) -> Score {
    let mut scenario = parse(scenario).unwrap();
    scenario.yaml = yaml.into();
    let stage = Arc::new(Stage::new(scenario));
    Score::of(&stage, &Rampmeter.simulate(&stage, None).unwrap())
}

fn output(words: &str) -> String {
    let (text, result) = run(&Vec::from_iter(words.split(' ')));
    result.unwrap();
    text
}

/// Runs a command, and returns its output and its error message.
fn run(arguments: &[&str]) -> (String, Result<(), String>) {
    let mut out = Vec::new();
    let command = Command::try_parse_from(["worlds"].iter().chain(arguments));
    let result = command
        .map_err(anyhow::Error::from)
        .and_then(|command| command.run(&mut out));
    (
        String::from_utf8(out).unwrap(),
        result.map_err(|error| format!("{error:#}")),
    )
}

#[track_caller]
fn assert_near(is: f64, expected: f64, within: f64) {
    assert!(
        (is - expected).abs() <= within,
        "{is} is not {expected} ± {within}"
    );
}

#[test]
fn a_healthy_service_serves_everybody_behind_every_gateway() {
    for side in Side::ALL {
        let score = score(side, "healthy regions=2 end=25");
        assert_eq!((score.good, score.moved), (100.0, 0.0), "{side:?}");
        assert_near(score.calls as f64, 300.0, 60.0);
    }
}

#[test]
fn a_run_repeats_with_every_outcome_and_every_line_of_its_log() {
    assert_repeats(
        "errors+flash+away agents=70 pops=5 regions=2 layout=globe active=1 status=503 \
                    lasts=8 warm=3 end=16 retries=1",
    );
}

#[test]
fn a_run_repeats_although_the_fleet_file_changes_and_processes_crash() {
    assert_repeats("deploy+poison+errors checks=1 step=2 agents=8 warm=2 end=12");
}

fn assert_repeats(scenario: &str) {
    let run = || {
        let log = Log::default();
        let run = Rampmeter.simulate(&stage(scenario), Some(&log)).unwrap();
        (run, log.lines())
    };
    let first = run();
    let second = run();
    assert!(
        first
            .0
            .outcomes
            .iter()
            .any(|outcome| !outcome.answer.is_good())
    );
    assert!(first.0 == second.0, "outcomes differ");
    assert_eq!(first.1, second.1);
}

#[test]
fn distance_and_work_add_up_to_the_latency() {
    for side in Side::ALL {
        let scenario = "healthy layout=continents agents=1 pops=1 requests=fixed warm=2 end=6";
        assert_near(score(side, scenario).p50, 22.0, 1.5);
    }
    let moved = score(Plain, "route requests=fixed pops=1 warm=2 end=6");
    assert_near(moved.p50, 120.0, 1.5);
}

#[test]
fn an_endpoint_with_a_short_queue_serves_its_capacity_and_less_if_refusing_costs_work() {
    let scenario = "flash cap=100 peak=200 queue=5 scale=1 lasts=inf";
    assert_near(score(Plain, scenario).good, 50.0, 3.0);
    // Each rejection costs a quarter of a request, so the served rate s satisfies s + 0.25 × (200 −
    // s) = 100.
    let costly = score(Plain, &format!("{scenario} refusal_cost=0.25"));
    assert_near(costly.good, 33.3, 3.0);
}

#[test]
fn the_told_proxy_serves_the_capacity_by_priority_where_the_plain_one_answers_too_late() {
    let told = score(Side::Told, "over");
    assert_near(told.good, 52.0, 3.0);
    assert!(
        told.by_priority[0] > 99.0 && told.waited < 1.2 && told.busy > 80.0,
        "{told:?}"
    );
    let plain = score(Plain, "over deadline=300");
    assert!(plain.late == 0.0 && plain.good < 15.0, "{plain:?}");
}

#[test]
fn a_closed_loop_waits_as_long_as_its_callers_take_and_longer_if_the_backend_thrashes() {
    assert_near(score(Plain, "over loops=100").waited, 5.0, 0.7);
    assert!(score(Plain, "over loops=100 thrash=0.05").waited > 8.0);
}

#[test]
fn an_event_loop_serves_open_connections_while_new_ones_time_out() {
    let [queue, event_loop] = [0, 1].map(|on| {
        score(
            Plain,
            &format!("over scale=1 endpoints=2 deadline=5 event_loop={on}"),
        )
    });
    assert!(
        queue.good < 10.0 && event_loop.good > 25.0,
        "{queue:?}, {event_loop:?}"
    );
}

#[test]
fn a_retry_storm_lasts_unless_the_backend_drops_abandoned_work() {
    assert!(score(Plain, "storm").good < 10.0);
    assert!(score(Plain, "storm cancel=1").good > 40.0);
}

#[test]
fn the_plain_proxy_ignores_statuses_and_leaves_endpoints_that_reset() {
    assert_near(score(Plain, "pod").good, 66.7, 1.0);
    let reset = score(Plain, "dead regions=2 status=0");
    assert!(reset.good > 99.0 && reset.moved > 99.0, "{reset:?}");
}

#[test]
fn envoy_ejects_an_endpoint_after_five_errors_at_each_gateway() {
    let score = score(Envoy, "pod end=40");
    assert_eq!(score.reached_dead, 20.0);
}

#[test]
fn impatient_users_leave_and_others_do_not_count() {
    let score = score(
        Plain,
        "abuse requests=chat deadline=25 impatient=0.25 end=215 lasts=200",
    );
    assert_near(score.calls as f64, 20.0 * 200.0, 200.0);
    assert_near(score.late, 25.0 * 0.87, 3.0);
}

#[test]
fn drawn_worlds_span_the_ranges_and_are_valid() {
    let scenarios: Vec<_> = (1..=1000).map(Scenario::draw).collect();
    let has = |is: fn(&Scenario) -> bool| scenarios.iter().any(is);
    assert!(has(|w| w.agents == 1) && has(|w| w.agents > 500) && has(|w| w.pops == 20));
    assert!(has(|w| w.rate < 2.0) && has(|w| w.rate > 3000.0) && has(|w| w.far > 0.29));
    assert!(has(|w| w.troubles.is_empty()) && has(|w| w.troubles.len() > 2) && has(|w| !w.plane));
    for scenario in scenarios {
        assert_eq!(parse(&scenario.seed.to_string()).unwrap(), scenario);
    }
}

#[test]
fn every_named_world_and_every_row_of_the_table_is_valid() {
    let names = NAMED
        .iter()
        .map(|(name, ..)| *name)
        .filter(|name| *name != "trace");
    for words in names.chain(TABLE.iter().copied()) {
        let scenario = parse(words).unwrap();
        let is_calm = [
            "healthy", "heavy", "polls", "unequal", "uploads", "queries", "stateful", "replicas",
        ]
        .iter()
        .any(|name| words.starts_with(name));
        assert_eq!(scenario.troubles.is_empty(), is_calm, "{words}");
    }
}

#[test]
fn a_trace_is_read_from_a_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "\u{feff}4, 0\r\n10\r\n").unwrap();
    let scenario = parse(&format!("trace times=2 rates={}", file.path().display())).unwrap();
    let rates = [9.0, 10.5, 11.5, 12.5, 13.5].map(|at| scenario.demand(at));
    assert_eq!(rates, [10.0, 8.0, 0.0, 20.0, 8.0]);
}

#[test]
fn a_mistake_is_named() {
    for (words, error) in [
        (
            "pods",
            "no scenario is named \"pods\": `worlds list` has the names",
        ),
        ("pod status", "\"status\" is no key=value"),
        (
            "pod peak=3",
            "peak=3: this scenario has no such setting: --help lists them",
        ),
        ("pod regions=4", "regions=4: \"4\" is no number from 1 to 3"),
        (
            "pod rate=NaN",
            "rate=NaN: \"NaN\" is no number from 0 to 1000000",
        ),
        ("gc who=some", "who=some: allowed are one, all, turn"),
        ("pod agents=1", "pops=2 needs as many agents, not 1"),
        ("pod rate=0", "no user calls after the warm-up: set a rate"),
        ("trace", "trace needs rates=FILE"),
        (
            "pod off=slow.pause,pause",
            "off=slow.pause,pause: no rule is named \"pause\": `worlds rules` has the names",
        ),
        ("roll replicas=2", "nth=2 needs more than 2 replicas"),
        (
            "failover replicas=1",
            "faults of processes and of the store need several replicas",
        ),
        ("scaledown endpoints=4", "to=4 needs more than 4 endpoints"),
    ] {
        assert_eq!(format!("{:#}", parse(words).unwrap_err()), error);
    }
}

#[test]
fn a_replay_shows_the_timeline_and_why_the_fleet_acted() {
    let text = output("replay dead regions=2 warm=5 end=12");
    assert!(
        text.contains("at 5.0 s for good: east answers 100 % with 500"),
        "{text}"
    );
    assert!(
        text.contains("control plane: shop/east opened for the fleet"),
        "{text}"
    );
    assert!(text.contains("explain: shop/east is OPEN"), "{text}");
    let deciding = Vec::from_iter(text.lines().filter(|line| line.contains("rules: ")));
    assert_eq!(
        deciding
            .iter()
            .filter(|line| line.contains("breaker.fleet ×1,"))
            .count(),
        1,
        "{text}"
    );
    assert!(
        text.contains(" 1  breaker.fleet, which opens a breaker for the whole fleet"),
        "{text}"
    );
}

#[test]
fn real_processes_and_nginx_agree_with_the_simulation() {
    let scenario = "dead regions=2 rate=60 warm=2 end=6";
    let simulated = [Rampmeter, Plain].map(|side| score(side, scenario).good);
    // The simulator does not model a machine that stalls, so a run that disagrees is repeated.
    let agrees = (0..5).any(|_| {
        let runs = crate::gateways::processes::run(&stage(scenario)).unwrap();
        let lag = runs[0].lag.max(runs[1].lag);
        let real = runs.map(|run| Score::of(&stage(scenario), &run).good);
        println!("{real:.1?} % good responses, with clients up to {lag:.2} s late");
        (real[0] - simulated[0]).abs() <= 20.0 && (real[1] - simulated[1]).abs() <= 5.0
    });
    assert!(agrees, "no run came close to {simulated:.1?} %");
}
