//! Tests that reads and writes use only the regions that `failover.interchangeable` allows.

use std::sync::Arc;

use super::{parse, played::Played};
use crate::{
    gateways::Side::Rampmeter,
    model::{Stage, callers::Answer},
    score::Score,
};

/// A site whose requests are 30 % writes. Its fault lasts from the 15th to the 35th second.
const SITE: &str = "site on=region pops=2 cores=1 rate=30 paths=4 warm=15 lasts=20 end=45";

impl Played {
    fn with(words: &str, interchangeable: &str) -> Self {
        Self::new(&format!("{words} interchangeable={interchangeable}"), 1)
    }

    fn for_repeatable(words: &str) -> Self {
        Self::with(words, "for_repeatable")
    }
}

#[test]
fn a_slow_region_loses_its_reads_until_it_is_quick_again_in_a_fleet_of_any_size() {
    for agents in [2, 30] {
        let played = Played::for_repeatable(&format!("{SITE} how=slow agents={agents}"));
        let (all, slow) = (played.score(), played.during(18.0..33.0));
        assert_eq!((all.served(), all.writes_moved), (100.0, 0.0), "{agents}");
        assert!(slow.moved > 60.0, "{agents}: {slow:?}");
        assert_eq!(played.during(37.0..45.0).moved, 0.0, "{agents}");
        assert!(played.says("Writes stay with the slow backend, because"));
    }
}

#[test]
fn an_agent_without_a_control_plane_moves_and_returns_the_reads_by_itself() {
    let played = Played::for_repeatable(&format!("{SITE} how=slow agents=2 plane=0"));
    let slow = played.during(22.0..33.0);
    assert_eq!(played.score().writes_moved, 0.0);
    assert!(slow.moved > 60.0, "{slow:?}");
    assert_eq!(played.during(38.0..45.0).moved, 0.0);
}

#[test]
fn a_slow_region_loses_everything_or_nothing_with_the_other_settings() {
    let scenario = format!("{SITE} how=slow agents=4");
    let slow = Played::with(&scenario, "true").during(19.0..33.0);
    assert!(slow.writes_moved > 90.0, "{slow:?}");
    for setting in ["unset", "false"] {
        let played = Played::with(&scenario, setting);
        let all = played.score();
        assert_eq!((all.good, all.moved), (100.0, 0.0), "{setting}");
        assert!(played.says("failover.interchangeable"), "{setting}");
    }
}

#[test]
fn a_threshold_for_slow_calls_moves_no_writes_either() {
    let mut scenario = parse(&format!(
        "{SITE} how=slow agents=4 interchangeable=for_repeatable"
    ))
    .unwrap();
    scenario.yaml = "breaker: {slow_call_duration: 500ms}".into();
    let stage = Arc::new(Stage::new(scenario));
    let score = Score::of(&stage, &Rampmeter.simulate(&stage, None).unwrap());
    assert!(score.writes_moved == 0.0 && score.moved > 30.0, "{score:?}");
}

#[test]
fn reads_return_to_a_service_without_writes() {
    let scenario =
        "cold regions=2 requests=reports times=20 cap=0 rate=20 agents=4 lasts=20 end=55";
    let played = Played::for_repeatable(scenario);
    let (start, end) = (played.stage.scenario.warm, played.stage.scenario.end);
    let slow = played.during(start + 8.0..start + 20.0);
    assert!(slow.moved > 80.0, "{slow:?}");
    assert_eq!(played.during(start + 33.0..end).moved, 0.0);
}

#[test]
fn a_region_that_responds_to_nobody_loses_what_may_leave_within_about_five_seconds() {
    for (fleet, within) in [
        ("agents=2", 5.0),
        ("agents=30", 5.0),
        ("agents=2 plane=0", 5.5),
    ] {
        for setting in ["true", "for_repeatable", "unset", "false"] {
            let played = Played::with(&format!("{SITE} how=hang {fleet}"), setting);
            let score = played.during(15.0 + within..35.0);
            let case = format!("{fleet} {setting}: {score:?}");
            if setting == "true" {
                assert!(score.writes_moved > 97.0, "{case}");
                continue;
            }
            assert_eq!(played.score().writes_moved, 0.0, "{case}");
            assert!(score.late < 5.0 && score.refused_after < 100.0, "{case}");
            if setting == "false" {
                assert_eq!(played.score().moved, 0.0, "{case}");
            } else {
                assert!(score.reads_served > 97.0, "{case}");
            }
        }
    }
}

#[test]
fn reads_return_with_the_writes_within_seconds_if_the_key_is_not_set() {
    for fault in [
        "how=errors",
        "how=hang",
        "how=errors checks=1",
        "how=errors plane=0",
    ] {
        let played = Played::with(&format!("{SITE} agents=4 {fault} end=50"), "unset");
        let (down, back) = (played.during(21.0..35.0), played.during(42.0..50.0));
        assert!(down.reads_served > 97.0, "{fault}: {down:?}");
        assert_eq!((back.good, back.moved), (100.0, 0.0), "{fault}");
    }
}

#[test]
fn a_quiet_write_region_that_only_fails_loses_its_reads() {
    let quiet = "how=errors agents=2 rate=0.4 warm=20 lasts=200 end=200";
    let down = Played::with(&format!("{SITE} {quiet}"), "unset").during(60.0..200.0);
    assert!(down.reads_served > 90.0, "{down:?}");
    assert_eq!(down.writes_moved, 0.0);
}

#[test]
fn all_pops_write_to_the_primary_and_read_nearby_only_if_the_service_allows_it() {
    let scenario = "healthy regions=2 pops=2 active=1 primary=west requests=site warm=2 end=12";
    for (setting, reads_follow) in [("for_repeatable", false), ("unset", true), ("false", true)] {
        let Played { stage, run, .. } = Played::with(scenario, setting);
        for (call, outcome) in stage.calls.iter().zip(&run.outcomes) {
            let is_near = call.kind.method.is_safe() && !reads_follow;
            let region = if is_near {
                stage.order(call.agent)[0]
            } else {
                1
            };
            assert_eq!(
                outcome.answer,
                Answer::From {
                    region,
                    status: 200
                },
                "{setting}"
            );
        }
    }
}

#[test]
fn the_invariant_finds_writes_that_a_fleet_file_lets_leave() {
    let mut scenario =
        parse("dead+replicas regions=2 interchangeable=unset rate=10 warm=2 end=8").unwrap();
    scenario.yaml = "failover: {interchangeable: true}".into();
    let run = Rampmeter
        .simulate(&Arc::new(Stage::new(scenario)), None)
        .unwrap();
    assert!(
        run.violations[0].contains("sent a write to west"),
        "{:?}",
        run.violations
    );
}

#[test]
fn writes_leave_an_interchangeable_region_that_responds_after_most_clients_have_given_up() {
    // The breaker sees no slow calls if clients give up within a second.
    for fault in [
        "times=40 deadline=1",
        "times=100 deadline=2",
        "times=40 deadline=1 plane=0",
    ] {
        let scenario =
            format!("cold regions=2 requests=site cap=0 agents=2 lasts=20 end=60 {fault}");
        let played = Played::with(&scenario, "true");
        let score = played.during(23.0..35.0);
        assert!(score.writes_moved > 75.0, "{fault}: {score:?}");
    }
}

#[test]
fn an_overload_moves_no_writes_and_serves_as_many_requests_as_if_it_did() {
    // The first backend queues its excess, and the second rejects it.
    for backend in ["", " queue=2"] {
        let scenario =
            format!("over regions=2 west=3 requests=site deadline=5 agents=2 end=45{backend}");
        let kept = Played::for_repeatable(&scenario).score();
        let moved = Played::with(&scenario, "true").score();
        assert_eq!(kept.writes_moved, 0.0, "{backend}");
        assert!(kept.good > moved.good - 3.0, "{kept:?}, {moved:?}");
    }
}

#[test]
fn explain_names_the_key_if_writes_wait_beside_a_standby_with_room() {
    let scenario = "over regions=2 requests=completions deadline=10 agents=2 end=35";
    let played = Played::for_repeatable(scenario);
    assert_eq!(played.score().moved, 0.0);
    assert!(played.says("Writes wait or are rejected, because this is the write region"));
    assert!(played.says("set failover.interchangeable: true"));
    let played = Played::with(scenario, "true");
    assert!(played.score().moved > 20.0 && !played.says("the write region"));
}

#[test]
fn the_control_plane_names_the_route_of_a_request_that_breaks_two_connections() {
    let played = Played::for_repeatable("url status=0 regions=1 agents=2 end=20");
    assert!(played.says("one of the GET requests on the route"));
}
