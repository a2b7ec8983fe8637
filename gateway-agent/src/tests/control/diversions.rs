//! Tests that when the agent diverts or rejects requests on its own, the reason appears in
//! `/state`, in `/metrics` and in reports to the control plane.

use std::assert_matches;

use agent_core::admit::{backend::SharedState, counts::diversion::DiversionReason};
use rampmeter_api::v1::DiversionReason as Reason;
use serde_json::{Value, json};

use super::*;
use crate::admin::{metrics, state::state};

/// Returns two agents: one without a failover plan, and one whose plan has spare capacity in the
/// second region.
fn rigs(settings: &str) -> [Rig; 2] {
    let mut rigs = [(); 2].map(|()| Rig::of(three_regions(settings)));
    rigs.iter_mut().for_each(Rig::connect);
    rigs[1].steer(plan([(1.0, 0.0), (0.0, 1.0), (0.0, 0.0)]));
    rigs
}

fn repeatable() -> RequestInfo {
    RequestInfo {
        idempotent: true,
        ..RequestInfo::default()
    }
}

fn first(rig: &Rig) -> Arc<SharedState> {
    rig.control.backends["pay/a"].backend.shared.clone()
}

/// Returns the first region's entry in `/state`.
fn shown(rig: &Rig) -> Value {
    state(&rig.control)["backends"][0].take()
}

/// Returns the value of a metric for the first region in `/metrics`.
fn sample(rig: &Rig, name: &str, reason: &str) -> Option<u64> {
    let labels = r#"service="pay",backend="pay/a",region="a",backend_name="pay/a""#;
    let start = format!("rampmeter_agent_{name}{{{labels},reason=\"{reason}\"}} ");
    let page = metrics::page(&rig.control);
    page.lines()
        .find_map(|line| line.strip_prefix(&start)?.parse().ok())
}

/// Returns the diversions reported since the last call, as (reason, moved requests, rejected
/// requests). All must be for the first region.
fn reported(rig: &mut Rig) -> Vec<(Reason, u64, u64)> {
    rig.pass(secs(1));
    let now = rig.now();
    let report = rig.control.take_diversions(now);
    let mut sums = std::collections::BTreeMap::<Reason, (u64, u64)>::new();
    for wire in report.unwrap_or_default().diversions {
        assert_eq!(wire.backend, "pay/a");
        let sum = sums.entry(wire.reason()).or_default();
        *sum = (sum.0 + wire.moved, sum.1 + wire.refused);
    }
    let sums = sums.into_iter();
    sums.map(|(reason, sum)| (reason, sum.0, sum.1)).collect()
}

/// Asserts that ten requests go to the second region, and that `/state`, `/metrics` and the report
/// all give this reason.
fn moves_for(rig: &mut Rig, info: &RequestInfo, word: &str, reason: Reason) {
    assert_eq!(rig.send(10, info), [0, 10, 0, 0], "{word}");
    assert_eq!(shown(rig)["counters"]["moved"][word], 10, "{word}");
    assert_eq!(sample(rig, "moved_total", word), Some(10), "{word}");
    assert_eq!(reported(rig), [(reason, 10, 0)]);
}

/// Fails requests to the first region until its local breaker opens.
fn open_locally(rig: &mut Rig) {
    while rig.control.backends["pay/a"].state == StateName::Closed {
        rig.serve(1, FAILED);
    }
}

#[test]
fn reasons_are_listed_in_the_order_of_their_counters() {
    for (at, reason) in DiversionReason::ALL.into_iter().enumerate() {
        assert_eq!(reason as usize, at);
    }
}

#[test]
fn requests_that_follow_the_plan_are_not_counted() {
    let [_, mut rig] = rigs("");
    rig.steer(plan([(0.0, 0.0), (0.5, 0.0), (0.0, 0.0)]));
    let sent = rig.send(100, &RequestInfo::default());
    assert!(sent[1] > 0 && sent[3] > 0, "moved and shed: {sent:?}");
    assert_eq!(reported(&mut rig), []);
    assert_eq!(shown(&rig)["avoided"], json!([]));
    assert!(!metrics::page(&rig.control).contains("moved_total{"));
}

#[test]
fn a_retry_after_is_named() {
    for mut rig in rigs("") {
        for _ in 0..3 {
            rig.pass(secs(1));
            first(&rig).avoid.refused(rig.now(), Some(secs(60)));
        }
        moves_for(&mut rig, &repeatable(), "retry_after", Reason::RetryAfter);
        assert_eq!(shown(&rig)["avoided"][0]["reason"], "retry_after");
        assert_eq!(sample(&rig, "avoided", "retry_after"), Some(1));
        assert_eq!(sample(&rig, "avoided", "slow"), Some(0));
    }
}

#[test]
fn slowness_is_named_with_its_end() {
    for mut rig in rigs("") {
        first(&rig).avoid.slow(rig.now(), secs(3600));
        moves_for(&mut rig, &repeatable(), "slow", Reason::Slow);
        let avoided = &shown(&rig)["avoided"][0];
        assert_eq!(avoided["reason"], "slow");
        let left = avoided["ends_in_ms"].as_u64().expect("a number");
        assert!((3_000_000..=3_600_000).contains(&left), "{left}");
    }
}

#[test]
fn a_loaded_standby_is_named() {
    let [_, mut rig] = rigs("");
    rig.steer(plan([(0.0, 0.0), (1.0, 0.0), (0.0, 1.0)]));
    let service = rig.service();
    let info = repeatable();
    let _in_flight = rig.wish_of(&service, &info).unwrap();
    service.regions[1].shared.avoid.set_loaded(true);
    assert_eq!(rig.send(1, &info), [0, 0, 1, 0]);
    let standby = &state(&rig.control)["backends"][1];
    assert_eq!(standby["counters"]["moved"]["loaded"], 1);
    rig.pass(secs(1));
    let now = rig.now();
    let report = &rig.control.take_diversions(now).unwrap().diversions[0];
    assert_eq!(
        (&*report.backend, report.reason()),
        ("pay/b", Reason::Loaded)
    );
}

#[test]
fn unhealthy_endpoints_are_named() {
    for mut rig in rigs("") {
        first(&rig).avoid.set_unhealthy(true);
        moves_for(
            &mut rig,
            &RequestInfo::default(),
            "unhealthy",
            Reason::Unhealthy,
        );
        let expected = json!([{"reason": "unhealthy", "ends_in_ms": null}]);
        assert_eq!(shown(&rig)["avoided"], expected);
    }
}

#[test]
fn broken_connections_are_named_and_count_for_ten_seconds() {
    for mut rig in rigs("") {
        first(&rig).avoid.resets(rig.now());
        assert_eq!(sample(&rig, "avoided", "resets"), Some(1));
        moves_for(&mut rig, &repeatable(), "resets", Reason::Resets);
        rig.pass(secs(9));
        assert_eq!(rig.send(10, &repeatable()), [10, 0, 0, 0]);
    }
}

#[test]
fn a_failing_url_is_named() {
    for mut rig in rigs("") {
        let mut info = RequestInfo::default();
        info.kind.url = 7;
        assert!(first(&rig).moved.add(7, rig.now(), secs(10)));
        moves_for(&mut rig, &info, "failing_url", Reason::FailingUrl);
    }
}

#[test]
fn the_local_breaker_is_named_while_it_is_open_and_while_it_ramps() {
    for mut rig in rigs("") {
        open_locally(&mut rig);
        moves_for(
            &mut rig,
            &RequestInfo::default(),
            "local_open",
            Reason::LocalOpen,
        );
        rig.pass(secs(13));
        rig.serve(3, OutcomeClass::Success);
        let moved = rig.send(100, &RequestInfo::default())[1] as u64;
        assert_eq!(reported(&mut rig), [(Reason::LocalRamp, moved, 0)]);
    }
}

#[test]
fn the_concurrency_limit_is_named() {
    for mut rig in rigs("limits: {max_concurrency: 1}") {
        let _in_flight = rig.ask(true).expect("admitted");
        moves_for(&mut rig, &RequestInfo::default(), "limit", Reason::Limit);
    }
}

#[test]
fn a_decision_that_the_plan_does_not_include_is_named() {
    for mut rig in rigs("") {
        rig.decide_for("a", decision(0, open()));
        moves_for(
            &mut rig,
            &RequestInfo::default(),
            "decision",
            Reason::BreakerOpen,
        );
        assert_eq!(
            sample(&rig, "moved_by_decision_total", "breaker_open"),
            Some(10)
        );
    }
}

#[test]
fn requests_without_room_elsewhere_are_reported_as_refused() {
    let [_, mut rig] = rigs("");
    rig.steer(plan([(1.0, 0.0), (0.0, 0.3), (0.0, 0.0)]));
    open_locally(&mut rig);
    let sent = rig.send(100, &RequestInfo::default());
    let moved = sent[1] as u64;
    let refused = sent[3] as u64;
    assert!(moved > 0 && refused > 0, "{sent:?}");
    assert_eq!(reported(&mut rig), [(Reason::LocalOpen, moved, refused)]);
}

#[test]
fn an_avoided_region_that_gets_the_requests_anyway_counts_none() {
    for mut rig in rigs("") {
        first(&rig).avoid.set_unhealthy(true);
        for region in ["b", "c"] {
            rig.decide_for(region, decision(0, open()));
        }
        assert_eq!(rig.send(10, &RequestInfo::default()), [10, 0, 0, 0]);
        assert_eq!(reported(&mut rig), []);
    }
}

#[test]
fn what_was_moved_long_before_a_control_plane_came_is_not_reported() {
    let mut rig = Rig::of(three_regions(""));
    first(&rig).avoid.set_unhealthy(true);
    rig.send(100, &RequestInfo::default());
    rig.pass(secs(60));
    rig.send(1, &RequestInfo::default());
    rig.connect();
    rig.send(5, &RequestInfo::default());
    let reported = reported(&mut rig);
    assert_matches!(
        reported[..],
        [(Reason::Unhealthy, 5..=6, 0)],
        "{reported:?}"
    );
}
