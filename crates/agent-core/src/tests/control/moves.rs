//! Tests what it takes for a request to leave its region.

use std::assert_matches;

use fleet_rules::backpressure::Grant;

use super::{plans::about, *};
use crate::admit::backend::SharedState;

/// Returns two agents with these `failover` settings: one without a failover plan, and one whose plan
/// has headroom in the second region.
fn rigs(failover: &str) -> [Rig; 2] {
    let mut rigs = [(); 2].map(|()| informed(failover));
    rigs[1].steer(plan([(1.0, 0.0), (0.0, 1.0), (0.0, 0.0)]));
    rigs
}

/// Returns an agent that has had the control plane's first decisions.
pub(super) fn informed(failover: &str) -> Rig {
    let mut rig = Rig::of(three_regions_by_default(&format!(
        "failover: {{{failover}}}"
    )));
    rig.connect();
    rig.apply(v1::Decisions {
        complete: true,
        ..v1::Decisions::default()
    });
    rig
}

const FOR_REPEATABLE: &str = "interchangeable: for_repeatable";

fn home(rig: &Rig) -> Arc<SharedState> {
    rig.service().regions[0].shared.clone()
}

/// Returns whether a read moves, and whether a write does. A retry must do the same.
fn moves(rig: &Rig) -> [bool; 2] {
    [read(), RequestInfo::default()].map(|info| {
        let from = home(rig).index;
        let moves = rig.info(&info).is_ok_and(|one| one.backend() != from);
        let retry = rig.gate.readmit(&rig.service(), &info, (from, false), &[]);
        assert_eq!(retry.is_some(), moves, "{info:?}");
        moves
    })
}

/// Gives the home region a learned limit that is reached. `served` is the share that fits.
fn limit(rig: &Rig, served: f64) {
    let grant = Grant {
        served: [served; 4],
        ..Default::default()
    };
    home(rig).learned_slots.set_limit(Some(0));
    home(rig).queue.follow(Some(grant), rig.now());
}

#[test]
fn a_slow_or_full_region_loses_only_the_requests_that_its_service_has_declared() {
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
        ("interchangeable: true", [true; 2]),
        (FOR_REPEATABLE, [true, false]),
        ("", [false; 2]),
        ("interchangeable: false", [false; 2]),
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
fn a_region_that_is_down_rejects_the_requests_that_may_not_leave_it() {
    let faults: [fn(&mut Rig); 2] = [
        |rig| rig.decide_for("a", decision(0, open())),
        |rig| assert!(home(rig).avoid.set_unhealthy(true)),
    ];
    for (setting, expected) in [
        ("interchangeable: true", [true; 2]),
        (FOR_REPEATABLE, [true, false]),
        ("", [true, false]),
        ("mode: manual", [false; 2]),
        ("interchangeable: false", [false; 2]),
    ] {
        for (nth, fault) in faults.iter().enumerate() {
            for mut rig in rigs(setting) {
                fault(&mut rig);
                assert_eq!(moves(&rig), expected, "{setting}, fault {nth}");
                let write = rig.ask(false);
                assert_eq!(write.is_ok(), expected[1], "{setting}, fault {nth}");
            }
        }
    }
}

#[test]
fn health_checks_that_fail_everywhere_stop_writes_only_with_the_strictest_setting() {
    for (setting, served) in [
        ("", 10),
        (FOR_REPEATABLE, 10),
        ("interchangeable: false", 0),
    ] {
        let mut rig = informed(setting);
        for region in &rig.service().regions {
            region.shared.avoid.set_unhealthy(true);
        }
        let writes = rig.send(10, &RequestInfo::default());
        assert_eq!(writes, [served, 0, 0, 10 - served], "{setting}");
        assert_eq!(rig.send(10, &read()), [10, 0, 0, 0], "{setting}");
    }
}

#[test]
fn reads_return_with_the_writes_whatever_the_plan_says() {
    let mut rig = informed("");
    rig.decide_for("a", decision(0, open()));
    rig.steer(plan([(0.0, 0.0), (1.0, 0.0), (0.0, 0.0)]));
    assert_eq!(rig.send(10, &read()), [0, 10, 0, 0]);
    assert_eq!(rig.send(10, &RequestInfo::default()), [0, 0, 0, 10]);
    rig.decide_for("a", decision(0, closed()));
    for info in [read(), RequestInfo::default()] {
        assert_eq!(rig.send(10, &info), [10, 0, 0, 0]);
    }
}

#[test]
fn only_a_read_leaves_a_write_region_that_it_cannot_connect_to() {
    for (setting, expected) in [("", [true, false]), ("interchangeable: false", [false; 2])] {
        for rig in rigs(setting) {
            let (service, from) = (rig.service(), (home(&rig).index, true));
            let retry = |info| rig.gate.readmit(&service, &info, from, &[]).is_some();
            assert_eq!([read(), RequestInfo::default()].map(retry), expected);
        }
    }
}

#[test]
fn shadow_mode_moves_nothing() {
    for mut rig in rigs("interchangeable: true") {
        let shadowed = v1::Decision {
            mode: v1::Mode::Shadow.into(),
            override_expires_in: Some(prost(secs(60))),
            ..decision(0, open())
        };
        rig.decide_for("a", shadowed);
        home(&rig).avoid.set_unhealthy(true);
        assert_eq!(moves(&rig), [false; 2]);
    }
}

#[test]
fn a_write_waits_at_the_limit_however_long_the_overload_lasts() {
    for rig in rigs(FOR_REPEATABLE) {
        limit(&rig, 0.5);
        let grant = Grant {
            served: [0.5; 4],
            ..Grant::default()
        };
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
        let mut rig = informed(FOR_REPEATABLE);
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
        let message = v1::MovedReads {
            backend: "pay/a".to_owned(),
            valid_for: valid_for.map(prost),
            staying: 0.05,
            ..Default::default()
        };
        let now = rig.now();
        rig.control.take_moved_reads(&[message], now);
    };
    for mut rig in rigs(FOR_REPEATABLE) {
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
