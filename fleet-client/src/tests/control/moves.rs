//! Tests what it takes for a request to leave its region.

use breaker_core::backpressure::Grant;

use super::*;
use crate::admit::backend::SharedState;

/// Returns two agents with this `failover.interchangeable`: one without a failover plan, and one
/// whose plan has headroom in the second region.
fn rigs(interchangeable: &str) -> [Rig; 2] {
    let settings = format!("failover: {{interchangeable: {interchangeable}}}");
    let mut rigs = [(); 2].map(|()| Rig::of(three_regions(&settings)));
    rigs.iter_mut().for_each(Rig::connect);
    rigs[1].steer(plan([(1.0, 0.0), (0.0, 1.0), (0.0, 0.0)]));
    rigs
}

fn home(rig: &Rig) -> Arc<SharedState> {
    rig.service().regions[0].shared.clone()
}

/// Returns whether a repeatable request moves, and whether another request does.
fn moves(rig: &Rig) -> [bool; 2] {
    [true, false].map(|idempotent| {
        let info = RequestInfo {
            idempotent,
            ..RequestInfo::default()
        };
        rig.info(&info)
            .is_ok_and(|permit| permit.backend() != home(rig).index)
    })
}

/// Gives the home region a learned limit that is reached. `served` is the share that fits.
fn limit(rig: &Rig, served: f64) {
    let mut grant = Grant::default();
    grant.served = [served; 4];
    home(rig).learned_slots.set_limit(Some(0));
    home(rig).queue.follow(Some(grant), rig.now());
}

#[test]
fn a_suspicion_moves_only_repeatable_requests_by_default() {
    let suspicions: [fn(&Rig); 4] = [
        |rig| assert!(home(rig).avoid.slow(rig.now(), secs(60))),
        |rig| assert!(home(rig).avoid.resets(rig.now())),
        |rig| {
            for after in 0..3 {
                home(rig)
                    .avoid
                    .refused(rig.now() + secs(after), Some(secs(60)));
            }
        },
        |rig| limit(rig, 1.0),
    ];
    for (setting, expected) in [
        ("for_repeatable", [true, false]),
        ("true", [true; 2]),
        ("false", [false; 2]),
    ] {
        for (nth, suspect) in suspicions.iter().enumerate() {
            for rig in rigs(setting) {
                suspect(&rig);
                assert_eq!(moves(&rig), expected, "{setting}, suspicion {nth}");
            }
        }
    }
}

#[test]
fn proof_moves_every_request_unless_traffic_moves_as_a_whole() {
    let proofs: [fn(&mut Rig); 3] = [
        |rig| rig.decide_for("a", decision(0, open())),
        |rig| assert!(home(rig).avoid.set_unhealthy(true)),
        |rig| limit(rig, 0.5),
    ];
    for (setting, expected) in [("for_repeatable", true), ("false", false)] {
        for (nth, prove) in proofs.iter().enumerate() {
            for mut rig in rigs(setting) {
                prove(&mut rig);
                assert_eq!(moves(&rig), [expected; 2], "{setting}, proof {nth}");
                let retry = rig.gate.readmit(
                    &rig.service(),
                    &RequestInfo::default(),
                    home(&rig).index,
                    &[],
                );
                assert_eq!(retry.is_some(), expected);
            }
        }
    }
}

#[test]
fn a_limit_delays_a_request_until_the_overload_has_once_been_sustained() {
    for rig in rigs("for_repeatable") {
        let waits = || matches!(rig.info(&RequestInfo::default()), Err(Denied::Full(_)));
        limit(&rig, 1.0);
        assert!(waits());
        limit(&rig, 0.5);
        limit(&rig, 1.0);
        assert_eq!(moves(&rig), [true; 2]);
        home(&rig).queue.follow(None, rig.now());
        limit(&rig, 1.0);
        assert!(waits());
    }
}

#[test]
fn a_backlog_must_grow_for_two_seconds_without_a_break() {
    let [rig, _] = rigs("for_repeatable");
    limit(&rig, 1.0);
    let mut grant = Grant::default();
    grant.served = [1.0; 4];
    for (second, falls_behind) in (1..).zip([true, true, false, true, true, true]) {
        assert_eq!(moves(&rig), [true, false], "{second}");
        grant.falls_behind = falls_behind;
        home(&rig)
            .queue
            .follow(Some(grant), rig.now() + secs(second));
    }
    assert_eq!(moves(&rig), [true; 2]);
}

#[test]
fn traffic_that_moves_as_a_whole_follows_a_stale_plan() {
    let [_, mut rig] = rigs("false");
    rig.steer(plan([(0.0, 0.0), (1.0, 0.0), (0.0, 0.0)]));
    rig.pass(secs(60));
    assert_eq!(rig.send(10, &RequestInfo::default()), [0, 10, 0, 0]);
}

#[test]
fn a_half_open_standby_gets_its_trial_while_the_first_region_fails() {
    for (failover, failures, trials) in [
        ("{}", 0, 0),
        ("{}", 7, 1),
        ("{mode: manual}", 7, 0),
        ("{interchangeable: false}", 7, 0),
    ] {
        let mut rig = Rig::of(three_regions(&format!("failover: {failover}")));
        rig.connect();
        rig.steer(plan([(1.0, 0.0), (0.0, 0.0), (0.0, 0.0)]));
        rig.decide_for("a", decision(0, closed()));
        rig.decide_for("b", decision(0, half_open()));
        rig.decide_for("c", decision(0, open()));
        for _ in 0..5 {
            rig.serve(failures, FAILED);
            rig.serve(3, OutcomeClass::Success);
            rig.pass(millis(100));
        }
        let grant = v1::TrialGrant {
            backend: "pay/b".to_owned(),
            lease_id: "l1".to_owned(),
            expires_in: Some(prost(secs(3))),
        };
        rig.control.grant(&grant, rig.now());
        let info = RequestInfo {
            idempotent: true,
            ..RequestInfo::default()
        };
        let expected = [10 - trials, trials, 0, 0];
        assert_eq!(rig.send(10, &info), expected, "{failover}, {failures}");
    }
}
