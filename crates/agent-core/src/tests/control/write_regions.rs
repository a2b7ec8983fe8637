//! Tests how an agent follows a write region, a switch and a role check.

use std::{assert_matches, pin::pin};

use futures_util::poll;
use rampmeter_api::v1;

use super::{moves::informed, *};
use crate::{admit::backpressure::Waiter, config::bootstrap};

const ROLE_CHECK: &str = "role_check: {path: /primary}";

fn write() -> RequestInfo {
    RequestInfo::default()
}

fn placed(term: u64, region: &str) -> v1::WritePlacement {
    v1::WritePlacement {
        term,
        region: region.to_owned(),
        ..Default::default()
    }
}

fn settled(term: u64, region: &str) -> v1::WriteRegion {
    v1::WriteRegion {
        service: "pay".to_owned(),
        placement: Some(placed(term, region)),
        switch: None,
    }
}

fn switching(term: u64, from: &str, to: &str) -> v1::WriteRegion {
    let switch = v1::WriteSwitch {
        target: Some(placed(term, to)),
        timeout: Some(prost(secs(5))),
        ..Default::default()
    };
    v1::WriteRegion {
        switch: Some(switch),
        ..settled(0, from)
    }
}

fn claims(regions: &[&str]) -> v1::RoleClaims {
    v1::RoleClaims {
        service: "pay".to_owned(),
        claiming_regions: regions.iter().map(|one| (*one).to_owned()).collect(),
        ..Default::default()
    }
}

fn tell(rig: &mut Rig, decision: v1::WriteRegion, claims: Option<v1::RoleClaims>) {
    let list = v1::WriteRegions {
        decisions: vec![decision],
        claims: claims.into_iter().collect(),
        checked_services: Vec::new(),
    };
    rig.control.take_write_regions(list, rig.now());
}

/// Returns a function that says which terms the agent has newly confirmed.
fn confirmations(rig: &mut Rig) -> impl FnMut() -> Vec<u64> + use<> {
    let (up, mut queue) = mpsc::channel::<v1::ConnectRequest>(QUEUE);
    rig.control.link = Some(Link::new(up, CALM, HOT));
    move || {
        let reports = std::iter::from_fn(|| queue.try_recv().ok()).filter_map(|m| m.write_regions);
        let confirmations = reports.flat_map(|report| report.confirmations);
        confirmations.map(|one| one.term).collect()
    }
}

#[test]
fn the_primary_takes_the_writes_of_a_pop_that_prefers_another_region() {
    for (setting, reads) in [
        ("primary: b", [0, 10, 0, 0]),
        ("primary: b, interchangeable: false", [0, 10, 0, 0]),
        ("primary: b, interchangeable: for_repeatable", [10, 0, 0, 0]),
    ] {
        let mut rig = informed(setting);
        assert_eq!(rig.send(10, &write()), [0, 10, 0, 0], "{setting}");
        assert_eq!(rig.send(10, &read()), reads, "{setting}");
    }
}

#[tokio::test]
async fn a_switch_holds_new_writes_and_is_confirmed_when_the_old_ones_have_ended() {
    let mut rig = informed("");
    let mut confirmed = confirmations(&mut rig);
    let in_flight = rig.ask(false).unwrap();
    tell(&mut rig, switching(7, "a", "b"), None);

    let (gate, service, info) = (rig.gate.clone(), rig.service(), write());
    let denied = rig.info(&info).unwrap_err();
    let mut held = pin!(gate.wait_in_queue(Waiter::new(&service, &info, None), denied, &|_| false));
    assert!(poll!(&mut held).is_pending());
    assert_eq!(rig.send(10, &read()), [10, 0, 0, 0]);
    assert!(gate.may_go_on(&service, &in_flight), "it may finish");
    assert!(confirmed().is_empty());

    in_flight.finish(OutcomeClass::Success, None);
    rig.pass(millis(20));
    assert_eq!(confirmed(), [7]);
    assert!(poll!(&mut held).is_pending());

    tell(&mut rig, settled(7, "b"), None);
    assert_eq!(held.await.unwrap().backend(), service.regions[1].index);
    assert_eq!(rig.send(10, &read()), [0, 10, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn an_agent_that_is_cut_off_during_a_switch_rejects_the_writes() {
    let mut rig = informed("");
    tell(&mut rig, switching(7, "a", "b"), None);
    rig.control.disconnected(None);
    let (service, info) = (rig.service(), write());
    let (waiter, denied) = (Waiter::new(&service, &info, None), rig.info(&info));
    let ended = (rig.gate).wait_in_queue(waiter, denied.unwrap_err(), &|_| false);
    assert_matches!(
        ended.await,
        Err(Denied::Refused(Rejected {
            reason: RejectionReason::WriteRegion,
            ..
        }))
    );
}

#[test]
fn a_switch_is_confirmed_only_once_it_is_saved() {
    let mut rig = informed("");
    let mut confirmed = confirmations(&mut rig);
    (rig.control).restore_write_regions(v1::WriteRegions::default(), rig.now());
    tell(&mut rig, switching(7, "a", "b"), None);
    rig.pass(millis(20));
    assert!(confirmed().is_empty());
    let (changes, saved) = rig.control.write_regions.for_saving();
    assert_eq!(saved.decisions, [switching(7, "a", "b")]);
    rig.control.write_regions.note_saved(changes);
    rig.pass(millis(20));
    assert_eq!(confirmed(), [7]);
}

#[test]
fn nothing_but_a_later_decision_returns_the_writes() {
    let mut rig = informed("primary: a");
    tell(&mut rig, settled(7, "b"), None);
    tell(&mut rig, settled(0, "a"), None);
    assert!(rig.control.write_regions.problem().is_some());
    let text = FleetText::read(2, three_regions_by_default("failover: {primary: c}"));
    (rig.control
        .install_text(ConfigSource::ControlPlane, text, rig.now()))
    .unwrap();
    rig.control.disconnected(None);
    rig.pass(secs(3600));
    assert_eq!(rig.send(10, &write()), [0, 10, 0, 0]);
    tell(&mut rig, settled(8, "a"), None);
    assert_eq!(rig.send(10, &write()), [10, 0, 0, 0]);
}

#[test]
fn a_restarted_agent_asks_the_control_plane_before_it_trusts_its_saved_region() {
    let mut rig = Rig::of(three_regions_by_default(""));
    let saved = v1::WriteRegions {
        decisions: vec![settled(7, "b")],
        ..Default::default()
    };
    rig.control.restore_write_regions(saved, rig.now());
    rig.pass(secs(3));
    assert_matches!(rig.info(&write()), Err(Denied::Full(_)));
    rig.pass(secs(1));
    assert_eq!(rig.send(10, &write()), [0, 10, 0, 0]);
}

#[test]
fn a_new_agent_looks_for_a_replica_with_a_store_before_it_trusts_one_without() {
    let mut rig = Rig::of(three_regions_by_default(""));
    rig.connect();
    tell(&mut rig, settled(7, "b"), None);
    rig.apply(v1::Decisions {
        complete: true,
        store_unavailable: true,
        ..v1::Decisions::default()
    });
    rig.pass(secs(3));
    assert_matches!(rig.info(&write()), Err(Denied::Full(_)));
    rig.pass(secs(1));
    assert_eq!(rig.send(10, &write()), [0, 10, 0, 0]);
}

#[test]
fn a_write_that_hangs_in_a_region_that_is_down_delays_a_switch_and_never_follows_it() {
    let mut rig = informed("");
    let hanging = rig.ask(false).unwrap();
    rig.decide_for("a", decision(0, open()));
    let mut confirmed = confirmations(&mut rig);
    tell(&mut rig, switching(7, "a", "b"), None);
    rig.pass(secs(2));
    assert!(confirmed().is_empty(), "streams may still carry writes");
    rig.pass(millis(1100));
    assert_eq!(confirmed(), [7]);

    tell(&mut rig, settled(7, "b"), None);
    let (service, from) = (rig.service(), (hanging.backend(), false));
    assert!(!rig.gate.may_go_on(&service, &hanging));
    assert!(rig.gate.readmit(&service, &write(), from, &[]).is_none());
}

#[test]
fn an_agent_with_only_a_bootstrap_file_serves_reads_but_no_writes() {
    let mut rig = Rig::new();
    rig.control = Control::new(identity(), 1);
    rig.gate = rig.control.gates().remove(0);
    let file = bootstrap::parse("boot.yaml", three_regions_by_default(""));
    rig.control.set_bootstrap(file, rig.now());
    rig.pass(secs(60));
    assert_eq!(rig.send(10, &read()), [10, 0, 0, 0]);
    assert_eq!(rig.send(10, &write()), [0, 0, 0, 10]);
}

#[test]
fn a_region_without_the_role_gets_no_writes() {
    let mut rig = informed(ROLE_CHECK);
    for (claiming, served) in [(&["a"][..], 10), (&[], 0), (&["b"], 0), (&["a", "b"], 10)] {
        tell(&mut rig, settled(0, "a"), Some(claims(claiming)));
        assert!(rig.control.role_checks().is_empty());
        let writes = rig.send(10, &write());
        assert_eq!(writes, [served, 0, 0, 10 - served], "{claiming:?}");
    }
}

#[test]
fn without_a_control_plane_an_agent_checks_the_role_and_distrusts_a_returning_primary() {
    let mut rig = informed(ROLE_CHECK);
    tell(&mut rig, settled(0, "a"), Some(claims(&["a"])));
    rig.control.disconnected(None);
    assert_eq!(rig.control.role_checks().len(), 1);
    for (claiming, served) in [
        (&["a", "b"][..], 10),
        (&["b"], 0),
        (&["a", "b"], 0),
        (&["a"], 10),
    ] {
        rig.control.take_role_result(claims(claiming), rig.now());
        let writes = rig.send(10, &write());
        assert_eq!(writes, [served, 0, 0, 10 - served], "{claiming:?}");
    }
}
