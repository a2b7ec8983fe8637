//! Tests that `worlds compare` and `worlds earnings` find what a rule changes, and nothing else.

use std::{collections::BTreeSet, fs, path::Path};

use fleet_rules::rules::{Exception, Mechanism};

use super::run;
use crate::{
    compare::{self, Compared},
    rules::Rule,
    scenario::Scenario,
    score::mean,
};

/// A short scenario, in which a region fails.
const OUTAGE: &str = "dead regions=2 rate=10 warm=2 end=6 agents=2";

/// A short scenario, in which one endpoint breaks its connections.
const RESETS: &str = "pod status=0 endpoints=2 rate=10 warm=1 end=4 agents=2";

/// Records `before`, and compares `after` with those results as if it were the same scenario.
fn compare_with(before: &str, after: &str, options: &[&str]) -> (String, Result<(), String>) {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("results.txt");
    let file = path.to_str().unwrap();
    run(&["record", "--results", file, "--scenario", before])
        .1
        .unwrap();
    fs::write(
        file,
        fs::read_to_string(file).unwrap().replace(before, after),
    )
    .unwrap();
    run(&[
        &["compare", "--results", file, "--scenario", after],
        options,
    ]
    .concat())
}

#[test]
fn a_version_equals_itself_with_the_same_seeds_and_with_others() {
    for (options, runs) in [(&[][..], 1), (&["--full"], 10), (&["--first", "500"], 10)] {
        let expected = format!("Scenarios: 1. Runs: {runs}. Worse: 0. Better: 0. Both: 0.\n");
        assert_eq!(compare_with(OUTAGE, OUTAGE, options), (expected, Ok(())));
    }
}

#[test]
fn a_lost_rule_fails_the_comparison_and_is_named() {
    for (scenario, rule, figure) in [
        (RESETS, "retry.broken", "served"),
        (
            "unready sticky=1 rate=10 warm=1 after=0 end=9 agents=2",
            "balance.health-checks",
            "served",
        ),
    ] {
        let (text, result) = compare_with(scenario, &format!("{scenario} off={rule}"), &[]);
        assert!(
            result
                .unwrap_err()
                .starts_with("clients fare worse than recorded"),
            "{text}"
        );
        assert!(
            text.starts_with("Worse:\n") && text.contains(&format!("{figure} ")),
            "{text}"
        );
        assert!(text.contains(&format!(" {rule} ")), "{text}");
    }
}

#[test]
fn writes_that_go_astray_fail_the_comparison() {
    let scenario = "flash regions=2 requests=site queue=1 rate=20 peak=120 warm=2 end=5 agents=2";
    let (text, result) = compare_with(
        &format!("{scenario} interchangeable=for_repeatable"),
        scenario,
        &[],
    );
    assert!(
        result.unwrap_err().starts_with("clients fare worse"),
        "{text}"
    );
    assert!(text.contains("writes-astray "), "{text}");
}

#[test]
fn a_gain_fails_the_comparison_until_it_is_recorded() {
    let (text, result) = compare_with(&format!("{RESETS} off=retry.broken"), RESETS, &[]);
    assert!(
        result
            .unwrap_err()
            .starts_with("clients fare better than recorded"),
        "{text}"
    );
    assert!(
        text.starts_with("Better:\n") && text.contains("retry.broken 0.0 → "),
        "{text}"
    );
}

#[test]
fn a_trade_fails_the_comparison_and_shows_both_sides() {
    let without_breakers = format!("{OUTAGE} off=breaker.fleet,breaker.local,breaker.pop");
    let (text, result) = compare_with(&without_breakers, OUTAGE, &[]);
    assert!(
        result
            .unwrap_err()
            .starts_with("clients fare worse than recorded"),
        "{text}"
    );
    assert!(text.starts_with("Worse and better:\n"), "{text}");
    assert!(
        text.contains("waited 0.003 → ") && text.contains("served 0.0 → "),
        "{text}"
    );
}

#[test]
fn earnings_list_the_scenarios_that_need_a_rule_and_the_rules_that_never_decide() {
    let scenario = RESETS;
    let (text, result) = run(&[
        "earnings",
        "retry.broken",
        "slow.pause",
        "--scenario",
        scenario,
    ]);
    result.unwrap();
    let rule = "retry.broken, which retries a request whose connection broke";
    let expected = format!("Without {rule}\n  worse: {scenario}: served ");
    assert!(text.starts_with(&expected), "{text}");
    assert!(
        text.ends_with(
            "Rules: 2, of which 1 are exceptions. Needed by a scenario: 1. Never decided: 1.\n"
        ),
        "{text}"
    );
}

#[test]
fn recording_some_scenarios_keeps_the_others() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("results.txt");
    let record = |scenario: &str, first: &str| {
        run(&[
            "record",
            "--results",
            path.to_str().unwrap(),
            "--scenario",
            scenario,
            "--first",
            first,
        ])
        .1
    };
    record("healthy warm=0 end=1", "5").unwrap();
    let first = fs::read_to_string(&path).unwrap();
    record("heavy warm=0 end=1", "5").unwrap();
    assert!(fs::read_to_string(&path).unwrap().starts_with(&first));
    assert!(
        record("heavy warm=0 end=1", "6")
            .unwrap_err()
            .ends_with("begin at seed 5")
    );
}

#[test]
fn a_mistake_in_a_comparison_is_named() {
    let damaged = tempfile::NamedTempFile::new().unwrap();
    fs::write(
        &damaged,
        "# `worlds record` writes this file. The first seed is 1.\n\npod\n  served 1 2 3\n",
    )
    .unwrap();
    for (arguments, error) in [
        (&["--off", "pause"][..], "no rule is named \"pause\""),
        (
            &["--only", "nothing"],
            "no scenario or group contains \"nothing\"",
        ),
        (
            &["--scenario", "pod rate=7"],
            "the scenario \"pod rate=7\" has no recorded results",
        ),
        (
            &["--results", damaged.path().to_str().unwrap()],
            "line 4 is neither a figure with 10 values",
        ),
    ] {
        let message = run(&[&["compare"], arguments].concat()).1.unwrap_err();
        assert!(message.contains(error), "{message}");
    }
}

/// Appends the Rust source in `folder` to `text`.
fn read_source(folder: &Path, text: &mut String) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            read_source(&path, text);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            text.push_str(&fs::read_to_string(path).unwrap());
        }
    }
}

#[test]
fn every_rule_has_its_own_name_and_some_code_that_asks_it() {
    assert_eq!(
        BTreeSet::from_iter(Rule::all().map(|rule| rule.name)).len(),
        Rule::all().count()
    );
    let mut source = String::new();
    for package in [
        "crates/rules",
        "crates/agent-core",
        "gateway-agent",
        "control-plane",
    ] {
        read_source(
            &Path::new(env!("CARGO_MANIFEST_DIR"))
                .join("../..")
                .join(package)
                .join("src"),
            &mut source,
        );
    }
    let paths = BTreeSet::from_iter(source.split(|c: char| !c.is_alphanumeric() && c != ':'));
    let mechanisms = Mechanism::ALL
        .iter()
        .map(|one| format!("Mechanism::{one:?}"));
    for path in mechanisms.chain(
        Exception::ALL
            .iter()
            .map(|one| format!("Exception::{one:?}")),
    ) {
        assert!(paths.contains(path.as_str()), "nothing uses {path}");
    }
}

#[test]
#[ignore = "slow: .ci/slow runs this test"]
fn callers_of_drawn_worlds_seldom_fare_worse_than_behind_a_plain_proxy() {
    // Use only small scenarios, to keep the test short.
    let is_small =
        |scenario: &Scenario| scenario.agents <= 3 && scenario.rate <= 12.0 && !scenario.tell;
    let scenarios = (200_001..).map(Scenario::draw).filter(is_small).take(30);
    let compared = compare::all(&Vec::from_iter(scenarios)).unwrap();
    let compared = Vec::from_iter(compared.into_iter().map(Compared::ignoring_moves));
    let behind = compared
        .iter()
        .filter(|run| run.lead() < -3.0 && !run.is_trade());
    let behind = Vec::from_iter(behind.map(|run| (run.scenario.seed, run.lead())));
    let lead = mean(compared.iter().map(|run| run.lead()));
    assert!(behind.len() <= 2 && lead >= 6.0, "{lead:.1}, {behind:.1?}");
}

#[test]
#[ignore = "slow: .ci/run runs this test"]
fn the_listed_scenarios_have_their_recorded_results() {
    let (report, result) = run(&["compare"]);
    println!("{report}");
    assert_eq!(result, Ok(()));
}
