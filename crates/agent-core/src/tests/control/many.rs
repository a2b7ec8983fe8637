//! The reports of an agent with many active services.

use std::collections::BTreeSet;

use super::*;

const SERVICES: usize = 200;

fn many() -> Rig {
    let services = (0..SERVICES).map(|n| {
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
