//! Tests what it takes for a request to leave its region.

use std::assert_matches;

use breaker_core::backpressure::Grant;

use super::{plans::about, *};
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

/// Returns whether a read moves, and whether a write does.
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
fn a_slow_or_full_region_loses_only_its_reads_by_default() {
    let suspicions: [fn(&Rig); 5] = [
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
        |rig| limit(rig, 0.5),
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
                let (write, from) = (RequestInfo::default(), home(&rig).index);
                let retry = rig.gate.readmit(&rig.service(), &write, from, &[]);
                assert_eq!(retry.is_some(), expected[1], "{setting}, suspicion {nth}");
            }
        }
    }
}

#[test]
fn proof_moves_every_request_unless_traffic_moves_as_a_whole() {
    let proofs: [fn(&mut Rig); 2] = [
        |rig| rig.decide_for("a", decision(0, open())),
        |rig| assert!(home(rig).avoid.set_unhealthy(true)),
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
fn a_write_waits_at_the_limit_however_long_the_overload_lasts() {
    for rig in rigs("for_repeatable") {
        limit(&rig, 0.5);
        let mut grant = Grant::default();
        (grant.served, grant.falls_behind) = ([0.5; 4], true);
        for second in 1..60 {
            let now = rig.now() + secs(second);
            home(&rig).queue.follow(Some(grant), now);
            let write = rig.info(&RequestInfo::default());
            assert_matches!(write, Err(Denied::Full(_)), "{second}");
        }
    }
}

#[test]
fn a_throttle_gives_writes_the_share_of_the_reads_that_can_leave() {
    let read = read();
    // Each list has the requests in the three regions, and then the rejected ones.
    for (throttle, headroom, reads, writes) in [
        (0.6, 1.0, [20, 80, 0, 0], [100, 0, 0, 0]),
        (0.3, 1.0, [0, 100, 0, 0], [60, 0, 0, 40]),
        (0.5, 0.2, [30, 40, 0, 30], [70, 0, 0, 30]),
        (0.5, 0.0, [50, 0, 0, 50], [50, 0, 0, 50]),
    ] {
        let mut rig = Rig::of(three_regions(""));
        rig.connect();
        rig.steer(plan([(1.0, 0.0), (0.0, headroom), (0.0, 0.0)]));
        for info in [&read, &RequestInfo::default()] {
            rig.send(5000, info);
        }
        let throttled = v1::Decision {
            throttle: Some(throttle),
            ..decision(0, closed())
        };
        rig.decide_for("a", throttled);
        about(&rig.send(100, &read), &reads);
        about(&rig.send(100, &RequestInfo::default()), &writes);
    }
}

#[test]
fn the_control_plane_moves_most_reads_until_it_says_otherwise_or_falls_silent() {
    let read = read();
    let tell = |rig: &mut Rig, valid_for: Option<Duration>| {
        let mut message = v1::MovedReads::default();
        message.backend = "pay/a".to_owned();
        message.valid_for = valid_for.map(prost);
        message.staying = 0.05;
        let now = rig.now();
        rig.control.take_moved_reads(&[message], now);
    };
    for mut rig in rigs("for_repeatable") {
        rig.decide_for("a", decision(0, closed()));
        tell(&mut rig, Some(secs(2)));
        let stayed = rig.send(2000, &read)[0];
        assert!((30..200).contains(&stayed), "{stayed}");
        assert_eq!(rig.send(10, &RequestInfo::default()), [10, 0, 0, 0]);
        tell(&mut rig, None);
        assert_eq!(rig.send(10, &read), [10, 0, 0, 0]);
        tell(&mut rig, Some(secs(2)));
        rig.pass(secs(3));
        assert_eq!(rig.send(10, &read), [10, 0, 0, 0]);
    }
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
