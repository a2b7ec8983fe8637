//! Tests that avoided regions are tried only after the others.

use std::sync::atomic::Ordering::Relaxed;

use super::*;
use crate::admit::avoid::Avoid;

fn rig() -> Rig {
    let mut rig = Rig::of(three_regions(""));
    rig.connect();
    rig
}

/// Marks all endpoints of the given regions as unhealthy, and those of other regions as healthy.
fn unhealthy(rig: &Rig, regions: &[&str]) {
    for region in ["a", "b", "c"] {
        let name = format!("pay/{region}");
        let avoid: &Avoid = &rig.control.backends[name.as_str()].backend.shared.avoid;
        avoid.set_unhealthy(regions.contains(&region));
    }
}

#[test]
fn without_a_plan_they_are_asked_last_and_never_refused() {
    let mut rig = rig();
    unhealthy(&rig, &["a"]);
    assert_eq!(rig.send(10, &RequestInfo::default()), [0, 10, 0, 0]);
    rig.decide_for("b", decision(0, open()));
    rig.decide_for("c", decision(0, open()));
    assert_eq!(rig.send(10, &RequestInfo::default()), [10, 0, 0, 0]);
    unhealthy(&rig, &["a", "b", "c"]);
    assert_eq!(rig.send(10, &RequestInfo::default()), [10, 0, 0, 0]);
}

#[test]
fn by_a_plan_the_others_have_as_much_as_fits_there_and_the_rest_is_asked_all_the_same() {
    let mut rig = rig();
    rig.steer(plan([(1.0, 0.0), (0.0, 0.3), (0.0, 0.1)]));
    unhealthy(&rig, &["a"]);
    let sent = rig.send(100, &RequestInfo::default());
    let near = |at: usize, expected: usize| sent[at].abs_diff(expected) <= 3;
    assert!(near(0, 60) && near(1, 30) && near(2, 10), "{sent:?}");
    unhealthy(&rig, &["a", "b", "c"]);
    assert_eq!(rig.send(100, &RequestInfo::default()), [100, 0, 0, 0]);
}

#[test]
fn a_stale_plan_moves_no_more_than_it_gave() {
    let mut rig = rig();
    rig.steer(plan([(1.0, 0.0), (0.0, 1.0), (0.0, 0.0)]));
    unhealthy(&rig, &["a"]);
    rig.pass(secs(31));
    assert_eq!(rig.send(100, &RequestInfo::default()), [0, 100, 0, 0]);
}

#[test]
fn one_that_refuses_as_well_gives_its_own_reason() {
    let mut rig = rig();
    unhealthy(&rig, &["a"]);
    for region in ["a", "b", "c"] {
        rig.decide_for(region, decision(0, open()));
    }
    let refused = rig.ask(true).expect_err("nobody takes it");
    assert_eq!(refused.backend.as_str(), "pay/a");
}

#[test]
fn what_fails_is_not_sent_on_to_one_of_them() {
    let rig = rig();
    let service = rig.service();
    let failed = service.regions[0].index;
    let next = |refused: &[BackendIndex]| {
        let permit = rig
            .gate
            .readmit(&service, &read(), (failed, false), refused);
        permit.map(|permit| permit.backend())
    };
    assert_eq!(next(&[]), Some(service.regions[1].index));
    assert_eq!(
        next(&[service.regions[1].index]),
        Some(service.regions[2].index)
    );
    unhealthy(&rig, &["b", "c"]);
    assert_eq!(next(&[]), None);
}

#[test]
fn a_moved_url_comes_back_where_a_request_is_sent_and_is_forgotten_where_none_is() {
    let mut rig = rig();
    let mut info = RequestInfo::default();
    info.kind.url = 7;
    let shared = |rig: &Rig, region: &str| {
        let name = format!("pay/{region}");
        rig.control.backends[name.as_str()].backend.shared.clone()
    };
    for region in ["a", "c"] {
        let shared = shared(&rig, region);
        shared.failing.store(true, Relaxed);
        assert!(shared.moved.add(7, rig.now(), secs(10)));
    }
    assert_eq!(rig.send(10, &info), [0, 10, 0, 0]);
    rig.pass(secs(11));
    assert_eq!(rig.send(10, &info), [10, 0, 0, 0], "the first is served");
    rig.pass(secs(10));
    assert_eq!(shared(&rig, "c").moved.count(), 0);
}

#[test]
fn the_fleet_s_move_takes_a_whole_group_and_expires_without_a_control_plane() {
    use fleet_rules::traffic::Method;

    use crate::admit::latency::request_class::RequestClass;

    let request = |method: Method, path| RequestInfo {
        kind: RequestClass::of(method.as_str(), path, Some(0)).on_route(7, method),
        ..RequestInfo::default()
    };
    let kind = v1::MovedKind {
        kind: request(Method::Post, "/orders").kind.group().into(),
        test_in: Some(prost(secs(60))),
        ..Default::default()
    };
    let message = v1::MovedKinds {
        backend: "pay/a".to_owned(),
        kinds: vec![kind],
        valid_for: Some(prost(secs(3))),
        ..Default::default()
    };
    let mut rig = rig();
    let now = rig.now();
    rig.control.take_moved_kinds(&[message], now);
    rig.pass(secs(2));
    assert_eq!(rig.send(10, &request(Method::Post, "/a/b")), [0, 10, 0, 0]);
    assert_eq!(rig.send(10, &request(Method::Get, "/a/b")), [10, 0, 0, 0]);
    rig.pass(secs(2));
    assert_eq!(rig.send(10, &request(Method::Post, "/a/b")), [10, 0, 0, 0]);
}
