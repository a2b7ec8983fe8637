//! Tests the incidents of services that have a write region.

use rampmeter_api::v1::{RoleClaims, WriteRegionStatus, WriteState};

use super::*;
use crate::reporting::incidents::facts::Writes;

const SERVED: [f64; 3] = [9.0, 0.0, 0.0];

/// Returns the facts of a service whose write region is east. `claiming` is the result of its role
/// check, if it has one.
fn with_writes(mut facts: Facts, state: WriteState, claiming: Option<&[&str]>) -> Facts {
    facts.writes = Some(Writes {
        status: WriteRegionStatus {
            service: "pay".into(),
            regions: vec!["east".into()],
            state: state.into(),
            claims: claiming.map(|regions| RoleClaims {
                claiming_regions: regions.iter().map(ToString::to_string).collect(),
                ..RoleClaims::default()
            }),
            ..WriteRegionStatus::default()
        },
        follow_role_check: claiming.is_some(),
        has_idle_standbys: true,
    });
    facts
}

#[test]
fn waiting_writes_are_red_and_name_their_command_even_if_none_was_rejected_yet() {
    let mut facts = with_writes(facts(&[Down, Up], SERVED), WriteState::Down, None);
    facts.awaits_approval = true;
    let mut tracker = Tracker::default();
    tracker.update("pay", &facts, at(0));
    assert_eq!(tracker.incident().unwrap().harm(), Harm::Unserved);
    assert_eq!(
        tracker.line().unwrap(),
        "clients of pay are affected since 00:16 UTC: writes are waiting and get 503, because east \
         is down. Restore pay/east, or promote the database in west and run `rampctl primary pay \
         west --reason \"east is down\"`."
    );
}

#[test]
fn the_advice_for_waiting_writes_names_only_what_would_help() {
    let [down, no_role] = [WriteState::Down, WriteState::NoRole];
    for (states, state, claiming, advice) in [
        (
            [Down, Down],
            down,
            None,
            "Restore pay/east, because no other",
        ),
        ([Up, Up], down, None, "Restore pay/east, or promote"),
        ([Drill, Up], down, None, "Stop the drill on pay/east."),
        ([TakenOut, Up], down, None, "End the drain or override"),
        ([Down, Up], down, Some(&[][..]), "follow its role check"),
        ([Up, Up], no_role, Some(&[]), "follow its role check"),
    ] {
        let found = incident(&with_writes(
            facts(&states, [6.0, 0.0, 3.0]),
            state,
            claiming,
        ));
        let found = found.unwrap();
        assert!(found.summary.starts_with("writes are waiting"), "{found:?}");
        assert!(
            found.summary.ends_with("33% of requests are rejected"),
            "{found:?}"
        );
        assert!(found.advice.contains(advice), "{found:?}");
        assert!(!found.advice.contains("add "), "{found:?}");
    }
}

#[test]
fn in_manual_mode_an_operator_follows_the_role_check() {
    let mut facts = with_writes(
        facts(&[Up, Up], SERVED),
        WriteState::NoRole,
        Some(&["west"]),
    );
    facts.writes.as_mut().unwrap().follow_role_check = false;
    let advice = incident(&facts).unwrap().advice;
    assert!(
        advice.starts_with("Run `rampctl primary pay west "),
        "{advice}"
    );
}

#[test]
fn only_the_pops_of_a_dead_region_are_moved_if_there_are_several_write_regions() {
    let mut facts = with_writes(facts(&[Up, Down], SERVED), WriteState::Down, None);
    let status = &mut facts.writes.as_mut().unwrap().status;
    status.regions.push("west".into());
    status.proposed_region = "east".into();
    let advice = incident(&facts).unwrap().advice;
    let expected = "Restore pay/west, or move its writes to east with `rampctl plan approve pay ";
    assert!(advice.starts_with(expected), "{advice}");
}

#[test]
fn two_primaries_outrank_a_service_that_serves_nobody() {
    let claiming = Some(&["east", "west"][..]);
    let two = with_writes(facts(&[Up, Up], SERVED), WriteState::SeveralRoles, claiming);
    let two = incident(&two).unwrap();
    assert_eq!(
        two.summary,
        "east and west each claim to be the primary, and the writes stay in east"
    );
    let dead = incident(&facts(&[Down], [0.0, 1e6, 0.0])).unwrap();
    assert!(two.severity > dead.severity, "{two:?}");
}

#[test]
fn a_role_check_that_nobody_runs_is_reported_once_agents_have_had_time_to_start() {
    let facts = with_writes(facts(&[Up, Up], SERVED), WriteState::RoleUnknown, None);
    let mut tracker = Tracker::default();
    tracker.update("pay", &facts, at(0));
    assert_eq!(tracker.incident(), None);
    tracker.update("pay", &facts, at(10));
    assert_eq!(tracker.incident().unwrap().harm(), Harm::None);
    let line = tracker.line().unwrap();
    assert!(
        line.contains("served, but no agent runs the role check. Connect"),
        "{line}"
    );
}

#[test]
fn a_switch_is_no_incident_and_a_write_region_is_never_to_be_drained() {
    for state in [
        WriteState::Serving,
        WriteState::Switching,
        WriteState::AwaitingRole,
    ] {
        assert_eq!(
            incident(&with_writes(facts(&[Up, Up], SERVED), state, None)),
            None
        );
    }
    for (states, rates, advice) in [
        (
            [Failing, Up],
            [6.0, 3.0, 0.0],
            "Check the logs of pay/east, its",
        ),
        ([DownUnprotected, Up], [0.0, 9.0, 0.0], "Repair pay/east,"),
        (
            [Throttled, TakenOut],
            [6.0, 0.0, 3.0],
            "Add instances to pay/east",
        ),
        (
            [Up, Down],
            SERVED,
            "Repair pay/west, because it could not take over",
        ),
    ] {
        let found = incident(&with_writes(
            facts(&states, rates),
            WriteState::Serving,
            None,
        ));
        let found = found.unwrap();
        assert!(found.advice.starts_with(advice), "{found:?}");
        assert!(!found.advice.contains("drain"), "{found:?}");
        assert_ne!(found.harm(), Harm::Moved);
    }
}
