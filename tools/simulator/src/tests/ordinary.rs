//! Tests the models of what services do every day.

use std::collections::BTreeSet;

use super::*;
use crate::scenario::trouble::Fault;

/// Returns the score of the requests that began within `span`.
fn during(side: Side, scenario: &str, span: std::ops::Range<f64>) -> Score {
    let stage = stage(scenario);
    Score::during(&stage, &side.simulate(&stage, None).unwrap(), span)
}

#[test]
fn a_replaced_endpoint_has_a_new_address_and_is_slow_until_it_has_served_some_requests() {
    let scenario =
        "deploy requests=fixed scale=5 cap=0 endpoints=2 rate=10 warms=50 warm=2 end=20 agents=2";
    let p50 = |span| during(Plain, scenario, span).p50;
    assert_near(p50(0.0..2.0), 100.0, 2.0);
    assert_near(p50(2.0..2.5), 390.0, 15.0);
    assert_near(p50(16.0..20.0), 100.0, 2.0);

    let scenario = parse("deploy").unwrap();
    let replaced = |now| {
        scenario
            .all_instances()
            .filter(|instance| scenario.generation(*instance, now) == 1)
            .count()
    };
    assert_eq!([19.0, 20.0, 35.0, 50.0].map(replaced), [0, 2, 4, 8]);
}

#[test]
fn an_endpoint_that_stops_cleanly_loses_no_request_behind_a_proxy_that_retries_connections() {
    let scenario = "scaledown rate=15 warm=2 end=8 agents=2";
    for side in [Rampmeter, Plain] {
        assert_eq!(score(side, scenario).good, 100.0, "{side:?}");
    }
    assert!(score(Envoy, scenario).good < 95.0);
}

#[test]
fn a_region_that_is_down_refuses_connections_and_returns_cold() {
    let scenario = "failback requests=fixed scale=5 cap=0 rate=10 lasts=3 warm=2 end=20 agents=2";
    assert_eq!(during(Plain, scenario, 2.0..5.0).moved, 100.0);
    let back = during(Plain, scenario, 16.0..20.0);
    assert!(back.moved == 0.0 && back.p50 > 500.0, "{back:?}");
}

#[test]
fn a_sticky_user_who_changes_endpoint_without_a_reason_has_moved_needlessly() {
    let scenario = "tenant end=12 warm=3";
    assert_eq!(score(Plain, scenario).needless, 0.0);
    // These exceptions are all that keeps one client from ejecting endpoints.
    let ejecting = score(
        Rampmeter,
        &format!(
            "{scenario} off=ejection.one-client,ejection.siblings-alike,ejection.may-be-chance"
        ),
    );
    assert!(
        ejecting.needless > 5.0 && ejecting.users_moved > 5.0,
        "{ejecting:?}"
    );
    assert_eq!(
        score(Rampmeter, "pod sticky=1 rate=15 warm=3 end=8 agents=2").needless,
        0.0
    );
}

#[test]
fn every_gateway_hashes_a_sticky_user_to_the_same_endpoint() {
    let stage = stage("healthy sticky=1 endpoints=5 warm=0 end=5 agents=2");
    let [ours, others @ ..] = Side::ALL.map(|side| {
        let outcomes = side.simulate(&stage, None).unwrap().outcomes;
        Vec::from_iter(outcomes.iter().map(|one| one.instance.unwrap().endpoint))
    });
    assert!(others.iter().all(|theirs| *theirs == ours));
    assert_eq!(BTreeSet::from_iter(ours).len(), 5);
}

#[test]
fn an_upload_takes_its_time_which_is_not_latency() {
    let scenario = "uploads uploads=1 upload=3 warm=1 end=8 agents=2";
    assert!(stage(scenario).calls.iter().any(|call| call.upload > 3.0));
    for side in [Rampmeter, Plain] {
        let score = score(side, scenario);
        assert!(
            score.good == 100.0 && score.waited > 0.03 && score.p99 < 150.0,
            "{side:?}: {score:?}"
        );
    }
}

#[test]
fn expensive_requests_share_the_path_of_cheap_ones() {
    let stage = stage("queries end=200");
    let (expensive, cheap): (Vec<_>, Vec<_>) = stage.calls.iter().partition(|call| call.work > 0.5);
    assert_near(expensive.len() as f64 / cheap.len() as f64, 1.0 / 9.0, 0.02);
    assert!(
        stage
            .calls
            .iter()
            .all(|call| call.path().starts_with("/items/"))
    );
}

#[test]
fn a_standby_with_its_own_state_lacks_the_writes_of_the_first_region() {
    let good = |own_state| {
        score(
            Plain,
            &format!("stateful+dead status=0 own_state={own_state} end=20"),
        )
        .good
    };
    assert!(good(0.0) > 95.0 && good(1.0) < 65.0);
}

#[test]
fn only_writes_that_leave_a_serving_region_are_astray() {
    let astray = |fault: &str| {
        let scenario = parse(&format!(
            "{fault} regions=2 requests=site rate=15 deadline=10 warm=8 end=18 agents=2"
        ))
        .unwrap();
        let stage = Arc::new(Stage::new(scenario));
        let score = Score::of(&stage, &Rampmeter.simulate(&stage, None).unwrap());
        assert!(score.writes_moved > 20.0, "{fault}: {score:?}");
        score.writes_astray
    };
    assert!(astray("cold times=100") > 20.0);
    assert_eq!(astray("dead"), 0.0);
}

#[test]
fn an_endpoint_crashes_if_it_holds_too_many_requests() {
    let good = |holds| score(Plain, &format!("spikes deadline=30 holds={holds} end=30")).good;
    assert!(good(0) == 100.0 && good(12) < 70.0);
}

#[test]
fn a_request_crashes_each_endpoint_that_it_is_sent_to() {
    let scenario = "poison rate=15 warm=2 end=9 agents=2";
    // nginx sends the request to every endpoint in turn, and Rampmeter to two.
    assert_eq!(during(Plain, scenario, 5.0..7.5).good, 0.0);
    assert_eq!(during(Rampmeter, scenario, 5.0..7.5).good, 100.0);
}

#[test]
fn an_unready_endpoint_gets_requests_only_without_health_checks() {
    let scenario = "unready warm=1 end=12 agents=2";
    assert_near(score(Plain, scenario).good, 80.0, 4.0);
    assert_eq!(during(Rampmeter, scenario, 8.0..12.0).good, 100.0);
}

#[test]
fn ordinary_days_are_valid_and_have_each_habit_alone_and_with_faults() {
    let days = Vec::from_iter((1..=1000).map(Scenario::draw_ordinary));
    for day in &days {
        assert_eq!(&parse(&format!("ordinary:{}", day.seed)).unwrap(), day);
    }
    assert_eq!(
        BTreeSet::from_iter(days.iter().map(|day| day.agents)),
        (2..=12).collect()
    );
    fn has(day: &Scenario, name: &str) -> bool {
        day.troubles
            .iter()
            .any(|trouble| trouble.fault.name() == name)
    }
    let habits: [fn(&Scenario) -> bool; 14] = [
        |day| has(day, "deploy"),
        |day| has(day, "scaledown"),
        |day| day.unequal != 1.0,
        |day| has(day, "down") && day.regions == 2,
        |day| day.sticky,
        |day| day.uploads > 0.0,
        |day| day.expensive > 0.0,
        |day| day.own_state > 0.0,
        |day| day.holds > 0,
        |day| has(day, "poison"),
        |day| has(day, "reports"),
        |day| has(day, "scanner"),
        |day| has(day, "down") && day.mean_work() >= 0.5,
        |day| has(day, "watchers"),
    ];
    let fails = |day: &Scenario| {
        day.troubles
            .iter()
            .any(|trouble| matches!(trouble.fault, Fault::Errors { .. } | Fault::Partial(_)))
    };
    for (nth, habit) in habits.iter().enumerate() {
        let with = || days.iter().filter(|day| habit(day));
        assert!(
            with().any(fails) && with().any(|day| day.troubles.len() <= 1 && !fails(day)),
            "habit {nth}"
        );
    }
}
