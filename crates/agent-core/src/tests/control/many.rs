//! The background work and the reports of an agent with many active services.

use std::collections::BTreeSet;

use super::*;

const SERVICES: usize = 200;

fn many() -> Rig {
    with_services(SERVICES)
}

fn with_services(count: usize) -> Rig {
    let services = (0..count).map(|n| {
        let backends = "{us-east: {endpoints: ['http://127.0.0.1:1']}}";
        format!("  s{n}: {{routes: [{{path_prefix: /{n}/}}], backends: {backends}}}\n")
    });
    let head = "pops: {fra1: {region_order: [us-east]}}\nservices:\n";
    let mut rig = Rig::of(head.to_owned() + &String::from_iter(services));
    rig.connect();
    rig
}

fn call_all(rig: &mut Rig, class: OutcomeClass) {
    let table = rig.control.table.load_full();
    for service in table.services.values() {
        let permit = rig.wish_of(service, &read()).expect("admitted");
        permit.finish(class, None);
    }
    rig.pass(millis(20));
}

/// Lets `time` pass, and returns the backends that were reported with requests meanwhile.
fn reported_within(rig: &mut Rig, time: Duration) -> BTreeSet<String> {
    let mut reports = rig.reports();
    for _ in 0..time.as_millis() / 20 {
        rig.pass(millis(20));
        reports.extend(rig.reports());
    }
    reports.retain(|report| !report.slots.is_empty());
    reports.into_iter().map(|report| report.backend).collect()
}

#[test]
fn a_requested_report_does_not_replace_the_steady_state_report() {
    let mut rig = many();
    call_all(&mut rig, OutcomeClass::Success);
    assert_eq!(rig.reports().len(), SERVICES);
    call_all(&mut rig, OutcomeClass::Success);
    assert!(reported_within(&mut rig, millis(960)).is_empty());
    let backends = vec!["s7/us-east".to_owned()];
    rig.elapsed += millis(30);
    let now = rig.now();
    rig.control.report_now(&v1::ReportNow { backends }, now);
    assert_eq!(reported_within(&mut rig, millis(20)).len(), SERVICES);
}

#[test]
fn all_of_many_failing_backends_keep_the_pace_of_a_fault() {
    let mut rig = many();
    call_all(&mut rig, FAILED);
    assert_eq!(reported_within(&mut rig, Duration::ZERO).len(), SERVICES);
    for _ in 0..3 {
        call_all(&mut rig, OutcomeClass::Success);
        assert_eq!(reported_within(&mut rig, 2 * HOT).len(), SERVICES);
    }
}

/// Returns the number of backends whose `count` requests the background task has all collected.
fn up_to_date(rig: &Rig, count: u64) -> usize {
    let states = rig.control.backends.values();
    let counts = states.map(|state| state.counters().get(Tally::Success));
    counts.filter(|collected| *collected == count).count()
}

fn call(rig: &Rig, service: &str, class: OutcomeClass) -> bool {
    let service = rig.control.table.load().services[service].clone();
    let permit = rig.wish_of(&service, &read());
    permit.map(|permit| permit.finish(class, None)).is_ok()
}

#[test]
fn many_calm_backends_take_turns_and_all_are_in_the_steady_state_report() {
    let mut rig = many();
    call_all(&mut rig, OutcomeClass::Success);
    rig.reports();
    let mut reported = 0;
    for round in 2..=50 {
        call_all(&mut rig, OutcomeClass::Success);
        assert!(up_to_date(&rig, round) <= SERVICES / 4);
        let mut states = rig.control.backends.values();
        assert!(states.all(|state| state.counters().get(Tally::Success) + 5 >= round));
    }
    call_all(&mut rig, OutcomeClass::Success);
    for slot in rig.reports().iter().flat_map(|report| &report.slots) {
        reported += slot.requests as usize;
    }
    assert_eq!(reported, 50 * SERVICES);
}

#[test]
fn a_failure_does_not_wait_for_its_turn_and_is_not_mixed_with_earlier_successes() {
    let mut rig = many();
    for _ in 0..3 {
        call_all(&mut rig, OutcomeClass::Success);
    }
    rig.reports();
    call(&rig, "s99", FAILED);
    rig.pass(millis(2));
    let [report] = &rig.reports()[..] else {
        panic!("not one report");
    };
    let slots = report.slots.iter();
    let slots = Vec::from_iter(slots.map(|slot| (slot.requests, slot.failures)));
    assert_eq!(
        (&*report.backend, slots),
        ("s99/us-east", vec![(2, 0), (1, 1)])
    );
}

#[test]
fn a_dead_backend_among_many_busy_ones_fails_no_more_requests_than_alone() {
    let failed = |services: usize, runs_before: usize| {
        let mut rig = with_services(services);
        for _ in 0..runs_before {
            (0..9).for_each(|_| assert!(call(&rig, "s0", OutcomeClass::Success)));
            call_all(&mut rig, OutcomeClass::Success);
        }
        let fails = |_: &usize| {
            let is_admitted = call(&rig, "s0", FAILED);
            (1..services)
                .for_each(|n| assert!(call(&rig, &format!("s{n}"), OutcomeClass::Success)));
            rig.pass(millis(2));
            rig.reports();
            is_admitted
        };
        (0..1000).take_while(fails).count()
    };
    for runs_before in 60..65 {
        let alone = failed(1, runs_before);
        assert!(alone < 100, "{alone}");
        assert!(failed(50, runs_before) <= alone);
    }
}

#[test]
fn many_routes_are_reported_less_often_but_in_full() {
    let reports = |services: usize| {
        let mut rig = with_services(services);
        let mut reports = Vec::new();
        for second in 0..60 {
            let table = rig.control.table.load_full();
            for route in (0..services).filter(|_| second < 40) {
                drop(table.answers.begin(0, Some(route), || None));
            }
            rig.pass(secs(1));
            while let Ok(request) = rig.up.as_mut().expect("connected").try_recv() {
                reports.extend(request.usage.unwrap_or_default().traffic);
            }
        }
        let routes = reports.iter().flat_map(|report| &report.routes);
        let requests: f64 = routes.map(|route| route.requests).sum();
        assert_eq!(requests, 40.0 * services as f64);
        reports[2].covers_ms
    };
    assert_eq!([reports(10), reports(SERVICES)], [2000, 8000]);
}
