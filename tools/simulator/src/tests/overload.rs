//! Tests the fleet file's settings for the learned concurrency limit, and how overload is explained
//! to operators.

use super::{median_good, output, score, score_with};
use crate::gateways::Side::Rampmeter;

const OVER: &str = "over agents=2 warm=5 end=30";

#[test]
fn the_file_can_turn_the_limit_off_or_let_requests_wait() {
    for yaml in [
        "breaker: {overload_throttle: false}",
        "breaker: {mode: SHADOW}",
        "limits: {queue_timeout: 60s}",
    ] {
        for plane in [0, 1] {
            assert_eq!(
                score_with(&format!("{OVER} end=20 plane={plane}"), yaml).refused,
                0.0,
                "{yaml}"
            );
        }
    }
    assert!(score(Rampmeter, &format!("{OVER} end=20")).refused > 20.0);
}

#[test]
fn a_latency_target_holds_when_the_backend_slows_down() {
    let score = score_with(
        "slowdb agents=2 warm=5 1.lasts=30 2.lasts=0 end=35",
        "breaker: {latency_target: 1s}",
    );
    assert!(score.p50 < 1000.0 && score.good > 45.0, "{score:?}");
}

#[test]
fn more_agents_than_places_serve_the_most_important_first_from_far_away() {
    let score = score(Rampmeter, "over agents=40 control=0.3 warm=5 end=35");
    assert!(
        score.good > 42.0 && score.by_priority[0] > 90.0 && score.waited < 3.0,
        "{score:?}"
    );
}

#[test]
fn agents_without_a_control_plane_do_not_outbid_each_other() {
    let score = score(Rampmeter, "over plane=0 deadline=5 lasts=300 end=300");
    assert!(
        score.good > 47.0 && score.by_priority[0] > 97.0 && score.waited < 1.5,
        "{score:?}"
    );
}

#[test]
fn bursts_and_stalls_are_waited_out() {
    for scenario in [
        "spikes plane=0",
        "spikes",
        "hang+abuse abusers=1 abuse=15 retry_after=0 1.lasts=8 rate=10 deadline=20",
    ] {
        let score = score(Rampmeter, &format!("{scenario} agents=2 warm=5 end=20"));
        assert!(
            score.refused == 0.0 && score.good > 97.0,
            "{scenario}: {score:?}"
        );
    }
}

#[test]
fn explain_names_the_limit_who_is_refused_and_the_expensive_route() {
    let parts = [
        "The backend is slow: responses take ",
        "; it has a concurrency limit of ",
        " and serves ",
        "; the limit rests on an estimate of ",
        " LOW priority requests",
        "; one URL (GET requests on the route \"path_prefix /\") accounts for ",
    ];
    // A replay explains only every 10 s, and a limit does not reject requests at every moment.
    let mut said = Vec::new();
    let is_complete = (1..=4).any(|seed| {
        let scenario = "requests=reports scale=1 cap=16 rate=12 peak=60 warm=15 end=41";
        let text = output(&format!("replay {OVER} {scenario} --seed {seed}"));
        let lines = text.lines().filter(|line| line.contains("explain: "));
        said.extend(lines.map(str::to_owned));
        said.iter()
            .any(|line| parts.iter().all(|part| line.contains(part)))
    });
    assert!(is_complete, "{said:#?}");
}

#[test]
fn callers_that_give_up_during_a_stall_count_as_not_served() {
    let text = output("replay hang agents=2 rate=15 warm=5 end=21");
    let said = text
        .lines()
        .rfind(|line| line.contains("explain: "))
        .unwrap();
    assert!(
        text.contains("overload: the throttle admits") && said.contains("clients give up after "),
        "{said}"
    );
}

#[test]
fn a_fixed_number_of_patient_clients_is_waited_out() {
    let score = score(Rampmeter, &format!("{OVER} loops=60 peak=200 priorities=0"));
    assert!(score.refused == 0.0 && score.late == 0.0, "{score:?}");
}

#[test]
fn clients_of_a_hung_region_do_not_wait_for_nothing_beside_a_small_standby() {
    let score = score(
        Rampmeter,
        "hang regions=2 tell=1 cap=30 west=0.5 rate=20 deadline=5 lasts=40 end=55 agents=2",
    );
    assert!(score.late < 15.0 && score.good > 50.0, "{score:?}");
}

const SLOW_CLIENT: &str =
    "batch batch=5 takes=15 requests=even scale=1.5 rate=36 deadline=8 lasts=45 end=60 endpoints=2";

#[test]
fn one_clients_slow_requests_leave_workers_for_the_others() {
    for fleet in [
        "agents=2",
        "agents=24",
        "agents=2 plane=0",
        "agents=2 takes=25",
    ] {
        let good = median_good(&format!("{SLOW_CLIENT} cap=213 {fleet}"), 45.0..60.0);
        assert!(good > 90.0, "{fleet}: {good}");
    }
}

#[test]
fn explain_names_a_capped_client_and_a_backend_with_room_caps_nobody() {
    let replay = |capacity| output(&format!("replay {SLOW_CLIENT} agents=2 cap={capacity}"));
    let text = replay(213);
    assert!(
        text.contains("one client (GET requests on the route \"path_prefix /\") occupied most"),
        "{text}"
    );
    assert!(!text.contains("127.0.1.41"), "{text}");
    assert!(!replay(0).contains("bulkhead"));
}

#[test]
fn an_outage_lasts_for_as_long_as_the_bulkhead_rejects_requests() {
    let text = output(&format!("replay {SLOW_CLIENT} agents=2 replicas=2 cap=213"));
    let capped = Vec::from_iter(text.lines().filter(|line| line.contains("has a bulkhead")));
    let is_in_outage = |line: &&str| line.contains("shop/east is throttled since");
    assert!(
        capped.len() >= 2 && capped.iter().all(is_in_outage),
        "{text}"
    );
}
