//! Tests how an agent handles a change of fleet, and which time span its reports cover.

use super::*;

/// Simulates a new stream to a control plane of the given fleet.
fn enter(rig: &mut Rig, fleet: &str) {
    let now = rig.now();
    rig.control.decisions.begin_stream();
    rig.control.enter(fleet, now);
}

#[test]
fn an_agent_that_moves_to_another_fleet_obeys_it_at_once_though_its_epoch_is_lower() {
    let mut rig = Rig::connected();
    enter(&mut rig, "staging");
    rig.decide_as(900, open());
    assert_eq!(rig.reason(), Some(RejectionReason::Open));

    enter(&mut rig, "production");

    assert_eq!(
        rig.reason(),
        None,
        "what staging decided means nothing here"
    );
    rig.decide_as(3, closed());
    assert_eq!(rig.reason(), None);
    rig.decide_as(4, open());
    assert_eq!(rig.reason(), Some(RejectionReason::Open));
}

#[test]
fn what_a_stream_said_before_it_named_its_fleet_stands() {
    let mut rig = Rig::connected();
    rig.decide(open());
    let now = rig.now();
    rig.control.enter("production", now);
    assert_eq!(rig.reason(), Some(RejectionReason::Open));
}

#[test]
fn within_one_fleet_an_agent_never_goes_back() {
    let mut rig = Rig::connected();
    enter(&mut rig, "production");
    rig.decide_as(9, open());
    // Reconnect to the same fleet, and then to a control plane that sends no fleet name.
    for fleet in ["production", ""] {
        enter(&mut rig, fleet);
        rig.decide_as(8, closed());
        assert_eq!(rig.reason(), Some(RejectionReason::Open), "{fleet:?}");
    }
}

/// Returns the time span, in milliseconds, that the next report covers.
fn covers(rig: &mut Rig) -> u32 {
    let reports = rig.sent().into_iter().filter_map(|up| match up {
        Up::Report(report) if !report.services.is_empty() => Some(report.covers_ms),
        _ => None,
    });
    reports.max().expect("a report of a service")
}

#[test]
fn a_report_says_over_how_much_time_it_counted() {
    let mut rig = Rig::new();
    rig.serve(100, OutcomeClass::Success);
    rig.connect();
    rig.pass(millis(20));
    let covered = covers(&mut rig);
    assert!((1_980..=2_060).contains(&covered), "{covered} ms");
    rig.serve(60, OutcomeClass::Success);
    let covered = covers(&mut rig);
    assert!((900..=1_100).contains(&covered), "{covered} ms");
}

#[test]
fn what_clients_sent_to_an_agent_that_stood_still_is_spread_over_that_time() {
    let mut rig = Rig::connected();
    rig.serve(5, OutcomeClass::Success);
    rig.sent();
    rig.pass(secs(20));
    rig.serve(5, OutcomeClass::Success);
    let covered = covers(&mut rig);
    assert!((20_000..21_000).contains(&covered), "{covered} ms");
}
