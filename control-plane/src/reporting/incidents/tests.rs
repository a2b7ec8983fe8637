//! Tests the life cycle, order and advice of incidents, in virtual time.

mod causes;
mod writes;

use fleet_rules::{BackendName, Timestamp};
use rampmeter_api::{
    convert::timestamp,
    v1::{Harm, Incident},
};

use super::{
    facts::{
        BackendFacts, Facts,
        State::{self, *},
    },
    tracker::Tracker,
};
use crate::store::CallerView;

fn at(second: u64) -> Timestamp {
    Timestamp::from_millis(1000 * (1000 + second))
}

fn facts(states: &[State], [succeeded, failed, refused]: [f64; 3]) -> Facts {
    let backends = states
        .iter()
        .zip(["pay/east", "pay/west"])
        .map(|(state, name)| BackendFacts {
            name: BackendName::parse(name).unwrap(),
            state: *state,
            is_slow: false,
            is_limited: false,
            is_in_demand: false,
        });
    Facts {
        rates: CallerView {
            succeeded,
            failed,
            refused,
            ..CallerView::default()
        },
        backends: backends.collect(),
        ..Facts::default()
    }
}

fn incident(facts: &Facts) -> Option<Incident> {
    let mut tracker = Tracker::default();
    tracker.update("pay", facts, at(0));
    tracker.incident().cloned()
}

#[test]
fn an_overload_whose_limit_comes_and_goes_is_one_incident() {
    let mut tracker = Tracker::default();
    for second in 0..=180 {
        let is_limited = second % 30 < 10;
        let mut facts = facts(&[Up], [4.0, 0.0, f64::from(is_limited)]);
        facts.backends[0].is_limited = is_limited;
        facts.backends[0].is_slow = second % 10 < 5;
        tracker.update("pay", &facts, at(second));
        let incident = tracker.incident().unwrap();
        assert!(incident.harm() >= Harm::Slow, "{second}");
        assert_eq!(incident.start_time, Some(timestamp(at(0))));
        assert!(tracker.is_overloaded(&facts.backends[0].name));
    }
    let healthy = facts(&[Up], [5.0, 0.0, 0.0]);
    for (second, harm) in [
        (189, Some(Harm::Slow)),
        (190, Some(Harm::Recent)),
        (219, None),
    ] {
        tracker.update("pay", &healthy, at(second));
        assert_eq!(tracker.incident().map(Incident::harm), harm);
    }
    assert!(!tracker.is_overloaded(&healthy.backends[0].name));
}

#[test]
fn an_incident_points_to_the_end_of_the_chain() {
    let mut facts = facts(&[Up], [5.0, 5.0, 0.0]);
    facts.culprit = fleet_rules::ids::ServiceName::new("stock").ok();
    let mut tracker = Tracker::default();
    tracker.update("pay", &facts, at(0));
    let incident = tracker.incident().unwrap();
    assert_eq!(incident.summary, "50% of requests fail; the cause is stock");
    assert!(incident.advice.starts_with("Look at stock first"));
}

#[test]
fn ordinary_errors_one_rejection_and_a_brief_pause_are_no_incident() {
    assert_eq!(incident(&facts(&[Up], [0.0, 0.0, 0.1])), None);
    assert_eq!(incident(&facts(&[Up], [9.0, 0.0, 0.1])), None);
    assert_eq!(incident(&facts(&[Up], [100.0, 1.0, 0.0])), None);
    assert_eq!(incident(&facts(&[Failing], [0.0, 0.1, 0.0])), None);
    let mut paused = facts(&[Up], [5.0, 0.0, 0.0]);
    paused.backends[0].is_slow = true;
    assert_eq!(incident(&paused), None);
}

#[test]
fn incidents_are_ordered_by_harm_and_the_advice_fits_the_cause() {
    let mut previous = u32::MAX;
    for (states, rates, summary, advice) in [
        (
            &[Failing, Up][..],
            [600.0, 400.0, 0.0],
            "40% of requests fail",
            "drain it",
        ),
        (
            &[Failing, Failing],
            [60.0, 40.0, 0.0],
            "40% of requests fail",
            "deployment",
        ),
        (
            &[DownUnprotected, Up],
            [0.0, 5.0, 0.0],
            "100% of requests fail",
            "ENFORCE",
        ),
        (
            &[Down],
            [0.0, 0.5, 0.4],
            "100% of requests fail or",
            "no other region",
        ),
        (
            &[Down, Up],
            [3.1, 0.0, 1.7],
            "35% of requests are rejected",
            "capacity_rps",
        ),
        (
            &[Down],
            [0.0; 3],
            "no region is available",
            "Restore pay/east",
        ),
        (
            &[TakenOut, Up],
            [9.0, 0.0, 0.0],
            "no clients",
            "End the drain",
        ),
        (
            &[Down, Up],
            [9.0, 0.1, 0.0],
            "other regions",
            "Repair pay/east",
        ),
    ] {
        let found = incident(&facts(states, rates)).unwrap();
        assert!(
            found.summary.starts_with(summary) && found.advice.contains(advice),
            "{found:?}"
        );
        assert!(found.severity < previous, "{found:?}");
        previous = found.severity;
    }
}

#[test]
fn the_advice_names_only_a_change_that_came_just_before_the_harm() {
    let mut facts = facts(&[Up], [1.0, 0.0, 0.0]);
    facts.rates.over_quota = 9.0;
    for (applied, is_named) in [(at(0), true), (at(5), false), (Timestamp::default(), false)] {
        facts.last_change = Some((7, applied));
        assert_eq!(
            incident(&facts).unwrap().advice.contains("revision 7"),
            is_named
        );
    }
}
