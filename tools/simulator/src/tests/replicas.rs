//! Tests that three replicas decide like one, whatever happens to them and to their store.

use super::*;
use crate::model::callers::Run;

const OVERLOAD: &str =
    "requests=even rate=20 cap=60 times=6 deadline=10 warm=10 1.lasts=55 end=65 agents=3 pops=3";
const FAULT: &str = "agents=6 pops=3 cores=1 paths=12 rate=30 warm=10 1.lasts=50 end=60";

fn simulate(words: &str, log: Option<&Log>) -> (Arc<Stage>, Run) {
    let stage = stage(words);
    let run = Rampmeter.simulate(&stage, log).unwrap();
    assert_eq!(run.violations, [""; 0], "{words}");
    (stage, run)
}

/// Returns the score from the start of Rampmeter's own fault on, which is 15 s after the warm-up.
fn score_after_event(words: &str) -> Score {
    let (stage, run) = simulate(words, None);
    Score::during(&stage, &run, stage.scenario.warm + 15.0..stage.scenario.end)
}

#[test]
fn generated_faults_violate_no_invariant_and_are_reproducible() {
    let text = output("check --first 1 --count 4");
    assert_eq!(text, "0 of 4 scenarios from seed 1 violate an invariant\n");
    let [(_, first), (_, second)] = [(); 2].map(|()| simulate("production:5", None));
    assert!(first == second, "two runs of production:5 differ");
}

#[test]
fn a_region_that_hung_while_all_replicas_were_lost_gets_its_traffic_back() {
    simulate("production:4093576360 interchangeable=true active=0", None);
}

#[test]
fn a_region_that_began_to_hang_without_a_store_is_left_after_the_store_returns() {
    simulate("production:4093576255 interchangeable=true active=0", None);
}

#[test]
fn an_isolated_replica_that_has_missed_a_move_does_not_accept_the_opposite_one() {
    simulate("production:810427", None);
}

#[test]
fn an_isolated_replica_says_that_its_drain_may_leave_the_writes() {
    simulate("production:920806", None);
}

#[test]
fn a_drain_takes_the_writes_out_of_the_region_that_a_running_switch_leads_to() {
    simulate("production:810979", None);
}

#[test]
fn an_agent_that_starts_at_a_replica_without_its_store_misses_no_move() {
    simulate("production:810992", None);
}

#[test]
fn status_names_a_write_region_in_which_one_path_fails() {
    simulate("production:810022", None);
}

#[test]
fn a_dead_region_that_only_one_pop_uses_is_left_by_that_pop() {
    simulate("production:7114197", None);
}

#[test]
fn writes_that_an_operator_moves_to_a_demoted_primary_follow_the_role_again() {
    simulate("production:7114300", None);
}

#[test]
fn a_moved_url_that_the_senior_replica_has_missed_reaches_all_replicas() {
    simulate("production:4093577023 interchangeable=true active=0", None);
}

#[test]
fn a_url_that_a_replica_has_adopted_does_not_move_a_second_time() {
    simulate("production:8200056 interchangeable=true active=0", None);
}

#[test]
fn the_limit_of_three_replicas_is_that_of_one() {
    let one = score_after_event(&format!("cold {OVERLOAD}"));
    for event in ["replicas", "failover", "roll"] {
        let three = score_after_event(&format!("cold+{event} {OVERLOAD}"));
        let is_alike = three.p50 < 1.2 * one.p50 && three.good > one.good - 3.0;
        assert!(is_alike, "{event}: {three:?}, and with one replica {one:?}");
    }
}

#[test]
fn a_moved_url_stays_away_while_replicas_and_agents_are_replaced() {
    let url = format!("{FAULT} on=region urls=1");
    let undisturbed = score_after_event(&format!("site+replicas {url}")).good;
    // Only a running replica can tell new agents, so they do not come while all replicas are down.
    for (event, agents) in [("roll", 20), ("roll", 35), ("down", 30)] {
        let scenario = format!("site+{event}+rollout {url} 5.after={agents}");
        let good = score_after_event(&scenario).good;
        assert!(
            good >= undisturbed - 0.3,
            "{scenario}: {good} and {undisturbed}"
        );
    }
}

#[test]
fn an_ejection_outlasts_all_replicas() {
    let log = Log::default();
    simulate(&format!("site+down {FAULT}"), Some(&log));
    let lines = log.lines();
    let ejections = lines
        .iter()
        .filter(|line| line.message.contains("of shop/east is ejected"));
    let times = Vec::from_iter(ejections.map(|line| line.at));
    assert!(
        !times.is_empty() && times.iter().all(|at| *at < 25.0),
        "{times:?}"
    );
    let last = lines
        .iter()
        .rfind(|line| line.message.starts_with("explain: shop/east"))
        .unwrap();
    assert!(last.message.contains("has been ejected"), "{last:?}");
}

#[test]
fn a_restart_gives_no_client_a_fresh_quota() {
    let served = |event: &str| {
        let scenario = format!("{event} rate=10 warm=0 end=60");
        let score = score_with(&scenario, "quota: {rate: 0.1, burst: 300}");
        score.good / 100.0 * score.calls as f64
    };
    let undisturbed = served("replicas");
    for event in ["roll", "down lasts=1"] {
        let served = served(event);
        assert!(
            served < undisturbed + 60.0,
            "{event}: {served} and {undisturbed}"
        );
    }
}

#[test]
fn replicas_that_were_frozen_blame_no_agent() {
    let log = Log::default();
    simulate("down how=freeze lasts=12 rate=5 warm=0 end=45", Some(&log));
    let lines = log.lines();
    let is_blame = |line: &&crate::log::Line| {
        line.fields.contains("silent for") || line.message.contains("reconnect later")
    };
    assert_eq!(lines.iter().find(is_blame), None);
    let last = lines
        .iter()
        .rfind(|line| line.message == "connected to the control plane")
        .unwrap();
    assert!((27.0..32.0).contains(&last.at), "{last:?}");
}

#[test]
fn a_killed_agent_costs_only_its_requests_in_flight() {
    let good =
        |how| score_after_event(&format!("kill of=agent how={how} rate=20 warm=0 end=45")).good;
    let [killed, restarted, frozen] = ["kill", "restart", "freeze"].map(good);
    assert!(killed > 99.0 && restarted == 100.0, "{killed} {restarted}");
    assert!((90.0..99.0).contains(&frozen), "{frozen}");
}

#[test]
fn status_names_a_url_that_only_agents_have_moved() {
    let scenario = "site+replicas agents=2 pops=2 cores=1 paths=12 rate=10 warm=5 end=100 lasts=inf on=region urls=1";
    simulate(&format!("{scenario} off=kind.fleet"), None);
}

#[test]
fn agents_of_an_isolated_replica_do_not_close_the_fleets_breaker() {
    let log = Log::default();
    simulate(
        "dead+cut regions=2 rate=10 agents=12 1.after=17 2.lasts=20 warm=0 end=30",
        Some(&log),
    );
    let closes = |line: &crate::log::Line| line.fields.contains("to=Closed by_fleet=true");
    assert_eq!(log.lines().into_iter().find(closes), None);
}
