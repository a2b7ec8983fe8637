//! Tests that agents apply the control plane's decisions.

use super::*;

#[test]
fn an_open_of_the_fleet_refuses_at_once_and_says_when_to_come_back() {
    let mut rig = Rig::connected();
    rig.decide(open());
    let refusal = rig.ask(true).expect_err("OPEN");
    assert_eq!(refusal.reason, RejectionReason::Open);
    assert_eq!((refusal.version.epoch, refusal.version.revision), (1, 1));
    // Retry-After is the 20 s until the trial, plus up to 10 s of ramp and 1 s of jitter.
    for _ in 0..100 {
        let wait = rig.ask(true).expect_err("OPEN").retry_after;
        assert!((secs(20)..=secs(31)).contains(&wait), "{wait:?}");
    }
}

#[test]
fn of_a_pops_circuit_and_the_fleets_the_stricter_binds() {
    let mut rig = Rig::connected();
    let with_pop = |revision, fleet, own| {
        let mut decision = decision(revision, fleet);
        decision.pops.push(v1::PopCircuit {
            pop: "fra1".to_owned(),
            circuit: Some(own),
        });
        v1::Decisions {
            decisions: vec![decision],
            ..v1::Decisions::default()
        }
    };
    rig.apply(with_pop(1, closed(), open()));
    assert_eq!(rig.reason(), Some(RejectionReason::Open));
    rig.apply(with_pop(2, half_open(), closed()));
    assert_eq!(rig.reason(), Some(RejectionReason::HalfOpen));
    rig.apply(with_pop(3, open(), closed()));
    assert_eq!(rig.reason(), Some(RejectionReason::Open));
    rig.apply(with_pop(4, closed(), half_open()));
    assert_eq!(rig.reason(), Some(RejectionReason::HalfOpen));
    for (revision, fleet, own) in [(5, ramping(0.2), closed()), (6, closed(), ramping(0.2))] {
        rig.apply(with_pop(revision, fleet, own));
        let admission = rig.backend_state().stance().admission(rig.now());
        assert!((admission - 0.2).abs() < 1e-9, "{revision}: {admission}");
    }
}

#[test]
fn an_override_is_obeyed_either_way() {
    let mut rig = Rig::connected();
    let forced = |revision, mode: v1::Mode, fleet| v1::Decisions {
        decisions: vec![v1::Decision {
            mode: mode.into(),
            ..decision(revision, fleet)
        }],
        ..v1::Decisions::default()
    };
    rig.apply(forced(1, v1::Mode::ForcedOpen, closed()));
    assert_eq!(rig.reason(), Some(RejectionReason::Override));
    rig.apply(forced(2, v1::Mode::ForcedClosed, open()));
    assert_eq!(rig.reason(), None);
    rig.serve(50, FAILED);
    assert_eq!(rig.reason(), None, "the local breaker is silenced, too");
}

#[test]
fn a_ramp_admits_its_share_of_any_second() {
    let mut rig = Rig::connected();
    rig.decide(ramping(0.3));
    let mut admitted = 0;
    for _ in 0..200 {
        if let Ok(permit) = rig.ask(true) {
            admitted += 1;
            permit.finish(OutcomeClass::Success, None);
        }
        rig.elapsed += millis(5);
    }
    // The admitted share rises from 30 % to 40 % during this second.
    assert!((67..=73).contains(&admitted), "{admitted} of 200");
    let reasons: Vec<_> = (0..10).filter_map(|_| rig.reason()).collect();
    assert!(!reasons.is_empty() && reasons.iter().all(|r| *r == RejectionReason::Ramp));
}

#[test]
fn a_ramp_holds_while_a_learned_limit_replaces_a_lower_throttle() {
    let mut rig = Rig::connected();
    rig.decide(ramping(0.5));
    let shared = rig.backend_state().backend.shared.clone();
    let throttled = (**shared.stance.load())
        .clone()
        .throttled(0.1, Default::default());
    shared.stance.store(throttled.into());
    shared
        .learned_slots
        .replaces_throttle
        .store(true, std::sync::atomic::Ordering::Relaxed);
    let admitted = (0..200).filter(|_| rig.ask(true).is_ok()).count();
    assert!((95..=105).contains(&admitted), "{admitted} of 200");
}

#[test]
fn the_local_breaker_acts_beside_a_closed_fleet() {
    let mut rig = Rig::connected();
    rig.decide(closed());
    while rig.state() == StateName::Closed {
        rig.serve(1, FAILED);
    }
    assert_eq!(rig.reason(), Some(RejectionReason::Local));
}

#[test]
fn while_the_fleet_holds_a_backend_open_nobody_tries_without_a_lease() {
    let mut rig = Rig::connected();
    rig.decide(open());
    for _ in 0..60 {
        rig.pass(secs(1));
        rig.confirm();
        assert_eq!(rig.reason(), Some(RejectionReason::Open));
    }
    rig.decide(half_open());
    for _ in 0..60 {
        rig.pass(secs(1));
        rig.confirm();
        assert_eq!(rig.reason(), Some(RejectionReason::HalfOpen));
    }
    assert_eq!(rig.count(Tally::Success) + rig.count(Tally::ClientGone), 0);
}

#[test]
fn the_local_breaker_is_reset_when_the_fleet_closes() {
    let mut rig = Rig::connected();
    rig.serve(6, FAILED);
    rig.decide(open());
    rig.pass(millis(20));
    rig.decide(closed());
    rig.serve(2, FAILED);
    assert_eq!(rig.state(), StateName::Closed, "six before do not count");
}
