//! Tests individual breaker, ejection and failover rules whose effect is too small to show in
//! `worlds compare`.

use std::sync::Arc;

use super::{output, score, score_with, stage};
use crate::{compare, gateways::Side::Rampmeter, log::Log, model::Stage, score::Score, with_seeds};

/// Returns Rampmeter's mean lead over the plain proxy across `seeds` seeds, in percentage points.
fn mean_lead(scenario: &str, seeds: u32) -> f64 {
    let scenarios = with_seeds(&Vec::from_iter(scenario.split(' ')), seeds).unwrap();
    let compared = compare::all(&scenarios).unwrap();
    compared.iter().map(|run| run.lead()).sum::<f64>() / f64::from(seeds)
}

#[test]
fn callers_that_leave_an_older_queue_end_no_ejection() {
    let scenario = "flash+pod endpoints=2 cap=40 rate=10 agents=1 pops=1 scale=1 far=0.3 end=35 \
                 lasts=20 retries=2 deadline=3 peak=70";
    let mut returns = 0;
    for scenario in with_seeds(&Vec::from_iter(scenario.split(' ')), 3).unwrap() {
        let (stage, log) = (Arc::new(Stage::new(scenario)), Log::default());
        Rampmeter.simulate(&stage, Some(&log)).unwrap();
        let lines = log
            .lines()
            .into_iter()
            .filter(|line| line.message.contains(":9000") || line.fields.contains(":9000"));
        let ended = lines.filter(|line| line.message.contains("other endpoints do no better"));
        let ended = Vec::from_iter(ended.map(|line| line.at));
        let is_apart = ended.windows(2).all(|two| two[1] - two[0] >= 3.0);
        assert!(is_apart, "{ended:.1?}");
        returns += ended.len();
    }
    assert!(returns > 0, "no seed ended an ejection");
}

#[test]
fn a_backend_that_still_serves_a_quarter_is_not_opened_again_and_again() {
    let scenarios = with_seeds(&["errors", "share=0.75", "lasts=30"], 2).unwrap();
    for run in compare::all(&scenarios).unwrap() {
        assert!(run.lead() > -3.0, "{:.1}", run.lead());
    }
}

#[test]
fn a_request_that_moves_out_of_a_hang_is_no_caller_that_left() {
    let text = output("replay hang regions=2 agents=2 deadline=30 end=21");
    assert!(
        text.contains("The backend is slow: responses take "),
        "{text}"
    );
    assert!(!text.contains("clients give up after"), "{text}");
}

#[test]
fn requests_stay_in_a_slow_region_if_the_other_is_no_quicker() {
    let scenario = "cold regions=2 far=0.3 requests=fixed times=4 lasts=40";
    let score = score(Rampmeter, scenario);
    assert!(score.moved < 20.0 && score.p50 < 100.0, "{score:?}");
}

#[test]
fn slow_calls_during_a_ramp_open_no_breaker_if_the_other_region_is_as_slow() {
    // East fails briefly, and both regions slow down while its traffic ramps up.
    let scenario = "dead+cold 1.lasts=3 2.both=1 2.after=8 regions=2 far=0.01 end=30";
    for mut scenario in with_seeds(&Vec::from_iter(scenario.split(' ')), 3).unwrap() {
        scenario.yaml = "breaker: {open_duration: 3s, ramp_duration: 20s}".into();
        let log = Log::default();
        let stage = Arc::new(Stage::new(scenario));
        Rampmeter.simulate(&stage, Some(&log)).unwrap();
        let mut lines = log.lines();
        lines.retain(|line| line.agent.is_none() && line.message.starts_with("shop/east "));
        let last = &lines.last().unwrap().message;
        assert!(last.contains("closed and is ramping up"), "{lines:#?}");
    }
}

#[test]
fn a_region_whose_connections_break_is_left_sooner_unless_the_file_says_otherwise() {
    let scenario =
        "errors status=0 share=0.3 regions=2 requests=completions deadline=10 end=30 lasts=15";
    assert!(score(Rampmeter, scenario).good > 90.0);
    let fixed = score_with(scenario, "breaker: {failure_rate_threshold: 50%}");
    assert!(fixed.moved < 10.0, "{fixed:?}");
    assert_eq!(score_with(scenario, "breaker: {mode: SHADOW}").moved, 0.0);
}

#[test]
fn one_endpoint_that_breaks_connections_moves_nobody_to_another_region() {
    let score = score(Rampmeter, "pod status=0 regions=2 end=30");
    assert_eq!(score.moved, 0.0, "{score:?}");
}

#[test]
fn a_backend_with_a_queue_and_a_retry_after_causes_no_flood_of_decisions() {
    let scenario = "hang+abuse abuse=15 1.lasts=16 agents=2 pops=1 rate=5 end=30";
    let log = Log::default();
    Rampmeter.simulate(&stage(scenario), Some(&log)).unwrap();
    let lines = log.lines().into_iter();
    let events = lines.filter(|line| line.message.contains("the throttle admits"));
    let events = events.count();
    assert!((1..20).contains(&events), "{events}");
}

#[test]
fn requests_that_wait_for_packets_show_that_most_callers_are_patient() {
    let text = output("replay hole agents=2 pops=1 rate=20 deadline=30 impatient=0.25 end=32");
    assert!(text.contains("The backend is slow: "), "{text}");
    assert!(!text.contains("clients give up after"), "{text}");
}

#[test]
fn the_fleet_does_not_open_a_stalled_backend_for_a_fifth_of_errors() {
    let scenario =
        "hang+errors 1.lasts=16 2.lasts=30 endpoints=1 agents=2 pops=1 rate=20 retries=3 end=27";
    let text = output(&format!("replay {scenario}"));
    assert!(!text.contains("opened for the fleet"), "{text}");
}

#[test]
fn a_run_of_failures_does_not_open_the_only_region_while_it_serves_a_third() {
    for (scenario, seeds) in [
        (
            "errors share=0.67 rate=400 cap=0 agents=20 pops=1 warm=3 lasts=2 end=5",
            3,
        ),
        (
            "errors share=0.7 rate=80 cap=0 agents=8 pops=4 warm=3 lasts=10 end=13",
            5,
        ),
    ] {
        let lead = mean_lead(scenario, seeds);
        assert!(lead > -0.3, "{scenario}: {lead:.1}");
    }
}

#[test]
fn explain_says_when_no_agent_is_connected() {
    let text = output("replay away after=0 warm=5 end=25");
    assert!(text.contains("Now: no agent is connected, so "), "{text}");
}

#[test]
fn agents_go_on_while_the_control_plane_is_away_and_connect_again() {
    let stage = stage("away lasts=10 warm=2 end=20");
    let log = Log::default();
    let run = Rampmeter.simulate(&stage, Some(&log)).unwrap();
    assert_eq!(Score::of(&stage, &run).good, 100.0);
    let lines = log.lines();
    let back = lines
        .iter()
        .filter(|line| line.message == "connected to the control plane");
    assert_eq!(back.filter(|line| line.at > 12.0).count(), 4, "{lines:#?}");
}
