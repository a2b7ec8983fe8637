//! Tests which requests count as long polls, and that they hide neither a hang nor a flood.

use http::{HeaderMap, HeaderValue, Method, Uri};

use super::*;
use crate::admit::latency::request_class::RequestClass;

fn get(target: &'static str) -> RequestInfo {
    let uri = Uri::from_static(target);
    let kind = RequestClass::of("GET", uri.path(), Some(0));
    RequestInfo {
        kind: kind.with_wait_hint(None, false, (&Method::GET, &uri, &HeaderMap::new())),
        ..RequestInfo::default()
    }
}

fn call(path: &'static str, deadline: &'static str) -> RequestInfo {
    let mut headers = HeaderMap::new();
    headers.insert("grpc-timeout", HeaderValue::from_static(deadline));
    let head = (&Method::POST, &Uri::from_static(path), &headers);
    RequestInfo {
        kind: RequestClass::of("POST", path, Some(0)).with_wait_hint(None, true, head),
        ..RequestInfo::default()
    }
}

/// Returns an agent that has served each of the requests 40 times, with the given latency.
fn taught(requests: &[(RequestInfo, Duration)]) -> Rig {
    let mut rig = Rig::new();
    for (info, took) in (0..40).flat_map(|_| requests) {
        let mut permit = rig.info(info).expect("admitted");
        permit.answered(*took);
        permit.finish(OutcomeClass::Success, None);
        rig.pass(millis(200));
    }
    rig
}

/// Returns whether a request counts against its backend after it has waited for a minute.
fn is_overdue(rig: &mut Rig, info: &RequestInfo) -> bool {
    let before = rig.count(Tally::Overdue);
    let permit = rig.info(info).expect("admitted");
    permit.owed_for(secs(60));
    rig.pass(millis(200));
    rig.count(Tally::Overdue) > before
}

#[test]
fn a_blocking_query_is_never_slow_and_leaves_the_baseline_of_plain_reads_alone() {
    let (plain, blocking) = (get("/v1/kv/a"), get("/v1/kv/a?index=7&wait=1m"));
    let mut rig = taught(&[(plain, millis(5)), (blocking, secs(50))]);
    assert_eq!(rig.count(Tally::Slow), 0);
    assert_eq!(rig.count(Tally::Waits), 40, "only the plain reads");
    assert!(!is_overdue(&mut rig, &blocking));
    assert!(is_overdue(&mut rig, &plain));
}

#[test]
fn a_long_deadline_marks_a_long_poll_only_if_it_stands_out_and_is_not_for_long_work() {
    let (start, result) = (call("/a.B/Start", "30S"), call("/a.B/Result", "70S"));
    let mut rig = taught(&[(start, millis(20)), (result, millis(100))]);
    assert!(!is_overdue(&mut rig, &result));
    assert!(is_overdue(&mut rig, &start));

    let mut mostly_patient = vec![(result, millis(100)); 5];
    mostly_patient.push((start, millis(20)));
    assert!(is_overdue(&mut taught(&mostly_patient), &result));

    let long_work = [(start, millis(20)), (result, secs(2))];
    assert!(is_overdue(&mut taught(&long_work), &result));
}

#[test]
fn a_get_without_a_hint_is_recognised_by_its_latencies_beside_prompt_requests() {
    let (events, page) = (get("/events"), get("/page"));
    let is_long_poll = |latencies: &[u64], with_page: bool| {
        let mut requests = Vec::from_iter(latencies.iter().map(|ms| (events, millis(*ms))));
        requests.extend(with_page.then_some((page, millis(20))));
        let permit = taught(&requests).info(&events).expect("admitted");
        permit.is_long_poll()
    };
    assert!(is_long_poll(&[100, 2000, 6000], true));
    assert!(is_long_poll(&[20_000], true), "idle polls");
    assert!(!is_long_poll(&[100, 2000, 6000], false), "a slow backend");
    assert!(!is_long_poll(&[2000, 6000], true), "reports");
    assert!(!is_long_poll(&[2, 300], true), "cache hits and misses");
}

#[test]
fn a_quick_get_does_not_become_a_long_poll_while_requests_accumulate() {
    let (query, page) = (get("/query"), get("/page"));
    let is_long_poll = |limit| {
        let mut rig = taught(&[(query, millis(50)), (page, millis(20))]);
        let shared = rig.backend_state().backend.shared.clone();
        let requests = [(query, 100), (query, 2000), (query, 6000), (page, 20)];
        // After ten minutes, the slow responses become the baseline.
        for (info, ms) in (0..180).flat_map(|_| requests) {
            shared.learned_slots.set_limit(limit);
            let mut permit = rig.info(&info).expect("admitted");
            permit.answered(millis(ms));
            permit.finish(OutcomeClass::Success, None);
            rig.pass(millis(1000));
        }
        shared.learned_slots.set_limit(None);
        rig.info(&query).expect("admitted").is_long_poll()
    };
    assert_eq!([None, Some(100)].map(is_long_poll), [true, false]);
}

#[test]
fn a_sudden_flood_of_long_polls_is_seen_by_the_bulkhead_but_starts_no_limit() {
    let mut rig = Rig::new();
    rig.serve(1, OutcomeClass::Success);
    let poll = get("/export?wait=true");
    let polls = Vec::from_iter((0..40).map(|_| rig.info(&poll).expect("admitted")));
    for poll in &polls {
        assert_eq!(poll.owed_for(secs(60)), None);
    }
    let backend = rig.backend_state().backend.clone();
    let held = || backend.holders(Timestamp::default()).all.requests;
    assert_eq!(held(), 36.0);
    assert_eq!(backend.shared.learned_slots.in_flight(), 0);
    drop(polls);
    assert_eq!(held(), 0.0);
}

#[test]
fn the_usual_long_polls_pass_a_full_limit_but_a_flood_of_them_does_not() {
    let poll = get("/rooms/7/poll");
    let mut rig = Rig::new();
    let polls = Vec::from_iter((0..40).map(|_| rig.info(&poll).expect("admitted")));
    rig.serve(1, OutcomeClass::Success);
    let shared = rig.backend_state().backend.shared.clone();
    shared.learned_slots.set_limit(Some(1));
    drop(polls);
    let _full = rig.info(&get("/")).expect("a slot is free");
    let flood = Vec::from_iter((0..1000).filter_map(|_| rig.info(&poll).ok()));
    assert!((40..60).contains(&flood.len()), "{}", flood.len());
    assert_eq!(shared.learned_slots.in_flight(), 1);
}
