//! Tests how regions are chosen under a failover plan.

use std::assert_matches;

use super::*;
use crate::{admit::routing::Strategy, config::persist::Saved};

fn rig() -> Rig {
    let mut rig = Rig::of(three_regions(""));
    rig.connect();
    rig
}

fn planned(parts: [(f64, f64); 3]) -> Rig {
    let mut rig = rig();
    rig.steer(plan(parts));
    rig
}

/// Asserts that each count is within 3 of the expected one.
pub(super) fn about(found: &[usize], expected: &[usize]) {
    let near = |(found, expected): (&usize, &usize)| found.abs_diff(*expected) <= 3;
    let alike = found.len() == expected.len();
    let near = alike && found.iter().zip(expected).all(near);
    assert!(near, "{found:?} instead of {expected:?}");
}

#[test]
fn without_a_plan_regions_are_tried_in_their_order() {
    let mut rig = rig();
    assert_eq!(rig.send(100, &RequestInfo::default()), [100, 0, 0, 0]);
    rig.decide_for("a", decision(0, open()));
    assert_eq!(rig.send(100, &RequestInfo::default()), [0, 100, 0, 0]);
}

#[test]
fn regions_get_their_shares_and_what_fits_nowhere_is_shed() {
    let mut rig = planned([(0.5, 0.0), (0.2, 0.0), (0.1, 0.0)]);
    about(&rig.send(100, &RequestInfo::default()), &[50, 20, 10, 20]);
    // LOW is not in the priority mix yet, so it sorts last and is shed.
    let denied = rig.info(&of_priority(Priority::Low)).expect_err("shed");
    let Denied::Shed(shed) = denied else {
        panic!("{denied:?}");
    };
    assert_eq!(shed.version.revision, 1);
    assert!((secs(1)..secs(4)).contains(&shed.retry_after), "{shed:?}");
}

#[test]
fn the_most_important_stay_nearest_and_the_least_are_shed_first() {
    let mut rig = rig();
    rig.steer(v1::ServiceDecision {
        mix: Some(v1::ByPriority {
            critical: 1.0,
            high: 1.0,
            normal: 1.0,
            low: 1.0,
        }),
        ..plan([(0.25, 0.0), (0.375, 0.0), (0.0, 0.0)])
    });
    let mut send = |priority| rig.send(100, &of_priority(priority));
    about(&send(Priority::Critical), &[100, 0, 0, 0]);
    about(&send(Priority::High), &[0, 100, 0, 0]);
    about(&send(Priority::Normal), &[0, 50, 0, 50]);
    about(&send(Priority::Low), &[0, 0, 0, 100]);
}

#[test]
fn all_agents_give_a_user_one_answer() {
    let mut rigs: Vec<Rig> = (0..10).map(|_| rig()).collect();
    for rig in &mut rigs {
        rig.steer(plan([(0.3, 0.0), (0.4, 0.0), (0.0, 0.0)]));
        rig.decide_for(
            "b",
            v1::Decision {
                throttle: Some(0.5),
                ..decision(0, closed())
            },
        );
    }
    let mut admitted = 0;
    for user in 0..1000 {
        // Do not advance the time, because users' hash positions change every hour.
        let mut answers = rigs.iter().map(|rig| {
            let permit = rig.info(&of_user(user)).ok()?;
            let backend = permit.backend();
            permit.finish(OutcomeClass::Success, None);
            Some(backend)
        });
        let first = answers.next().expect("there are ten");
        assert!(answers.all(|answer| answer == first), "user {user}");
        admitted += usize::from(first.is_some());
    }
    // Expect 30 % at a, plus half of the 40 % at b. The throttle uses a different hash salt, so it
    // halves b's users independently of the plan.
    assert!((450..550).contains(&admitted), "{admitted} of 1000");
}

#[test]
fn requests_refused_by_a_region_go_where_there_is_headroom_and_no_further() {
    let mut rig = planned([(1.0, 0.0), (0.0, 0.3), (0.0, 0.1)]);
    rig.decide_for("a", decision(0, open()));
    about(&rig.send(100, &RequestInfo::default()), &[0, 30, 10, 60]);
    let refused = (0..20).find_map(|_| rig.reason());
    assert_eq!(refused, Some(RejectionReason::Open), "its own region's");
}

#[test]
fn requests_refused_by_a_throttle_share_the_headroom_too() {
    let mut rig = super::moves::informed("interchangeable: for_repeatable");
    rig.steer(plan([(1.0, 0.0), (0.0, 0.2), (0.0, 0.0)]));
    rig.decide_for(
        "a",
        v1::Decision {
            throttle: Some(0.5),
            ..decision(0, closed())
        },
    );
    about(&rig.send(100, &RequestInfo::default()), &[50, 0, 0, 50]);
    // The first reads make the agent learn that they are nearly all of the demand.
    rig.send(10_000, &read());
    about(&rig.send(100, &read()), &[50, 20, 0, 30]);
    let refused = (0..20).find_map(|_| rig.ask(false).err()).expect("one is");
    assert_eq!(refused.reason, RejectionReason::Throttle);
    assert!((secs(1)..secs(7)).contains(&refused.retry_after));
}

#[test]
fn a_plan_has_the_fleets_ramp_in_it_but_not_this_pops() {
    let mut rig = planned([(0.6, 0.0), (0.4, 0.0), (0.0, 0.0)]);
    rig.decide_for("a", decision(0, ramping(0.1)));
    about(&rig.send(100, &RequestInfo::default()), &[60, 40, 0, 0]);
    let mut own = decision(0, closed());
    own.pops.push(v1::PopCircuit {
        pop: "fra1".to_owned(),
        circuit: Some(ramping(0.5)),
    });
    rig.decide_for("a", own);
    about(&rig.send(100, &RequestInfo::default()), &[30, 40, 0, 30]);
}

#[test]
fn a_half_open_region_on_the_way_is_offered_its_trial_first() {
    let mut rig = planned([(0.0, 0.0), (1.0, 0.0), (0.0, 0.0)]);
    rig.decide_for("a", decision(0, half_open()));
    assert_eq!(rig.send(10, &RequestInfo::default()), [0, 10, 0, 0]);
    let now = rig.now();
    let grant = v1::TrialGrant {
        backend: "pay/a".to_owned(),
        lease_id: "l1".to_owned(),
        expires_in: Some(prost(secs(3))),
    };
    rig.control.grant(&grant, now);
    assert_eq!(rig.send(10, &RequestInfo::default()), [1, 9, 0, 0]);
}

#[test]
fn a_trial_may_be_a_request_that_would_be_shed() {
    let mut rig = planned([(0.0, 0.0); 3]);
    for region in ["a", "b", "c"] {
        rig.decide_for(region, decision(0, half_open()));
    }
    let now = rig.now();
    let grant = v1::TrialGrant {
        backend: "pay/b".to_owned(),
        lease_id: "l1".to_owned(),
        expires_in: Some(prost(secs(3))),
    };
    rig.control.grant(&grant, now);
    assert_eq!(rig.send(10, &RequestInfo::default()), [0, 1, 0, 9]);
    assert_eq!(rig.count_of("c", Tally::Demand), 9, "it finds trials, too");
}

#[test]
fn where_nothing_is_admitted_at_all_home_says_why() {
    let mut rig = planned([(0.0, 0.0); 3]);
    for region in ["a", "b", "c"] {
        rig.decide_for(region, decision(0, open()));
    }
    assert_eq!(rig.reason(), Some(RejectionReason::Open));
    rig.pass(millis(20));
    assert_eq!(rig.count_of("a", Tally::RefusedOpen), 1);
    let served = rig.served();
    assert_eq!((served.refused, served.shed), (1, 0));
}

#[test]
fn diverted_requests_are_demand_of_the_regions_they_pass_but_not_directed_there() {
    let mut rig = planned([(0.0, 0.0), (0.0, 0.0), (1.0, 0.0)]);
    rig.send(100, &RequestInfo::default());
    let counted = |region| {
        let counts = |tally| rig.count_of(region, tally);
        (counts(Tally::Demand), counts(Tally::WantedNormal))
    };
    assert_eq!([counted("a"), counted("b")], [(100, 0), (100, 0)]);
    assert_eq!(counted("c"), (100, 100));
    let reports = rig.reports();
    let directed = |region: &str| {
        let name = format!("pay/{region}");
        let mine = reports.iter().filter(|report| report.backend == name);
        mine.filter_map(|report| report.directed)
            .map(|directed| directed.normal)
            .sum::<f64>()
    };
    assert_eq!([directed("a"), directed("c")], [0.0, 100.0]);
}

#[test]
fn of_a_plan_nobody_stands_by_home_comes_first_and_others_take_no_more_than_it_said() {
    let mut rig = planned([(0.5, 0.1), (0.3, 0.1), (0.1, 0.0)]);
    rig.control.disconnected(None);
    rig.pass(secs(31));
    assert_matches!(
        rig.service().way.load().course,
        Strategy::Stale { home: 0, .. }
    );
    assert_eq!(rig.send(100, &RequestInfo::default()), [100, 0, 0, 0]);
    // Fail requests until the home region's local breaker opens.
    while rig.ask(false).is_ok_and(|permit| {
        let home = permit.backend() == BackendIndex(0);
        permit.finish(if home { FAILED } else { OutcomeClass::Success }, None);
        home
    }) {
        rig.pass(millis(20));
    }
    about(&rig.send(100, &RequestInfo::default()), &[0, 40, 10, 50]);
    // Once the control plane is back, its plan applies again.
    rig.connect();
    rig.steer(plan([(0.0, 0.0), (0.0, 0.0), (1.0, 0.0)]));
    assert_eq!(rig.send(100, &RequestInfo::default()), [0, 0, 100, 0]);
}

#[test]
fn a_drained_region_is_left_out_until_the_drain_expires() {
    let mut rig = rig();
    rig.steer(v1::ServiceDecision {
        origins: Vec::new(),
        drains: vec![v1::DrainOrder {
            region: "a".to_owned(),
            expires_in: Some(prost(secs(60))),
            ..v1::DrainOrder::default()
        }],
        ..plan([(0.0, 0.0); 3])
    });
    assert_eq!(rig.send(10, &RequestInfo::default()), [0, 10, 0, 0]);
    rig.control.disconnected(None);
    rig.pass(secs(59));
    assert_eq!(
        rig.send(10, &RequestInfo::default()),
        [0, 10, 0, 0],
        "also alone"
    );
    rig.pass(secs(2));
    assert_eq!(rig.send(10, &RequestInfo::default()), [10, 0, 0, 0]);
}

/// Drains the second of [`two_regions`] for the given time, or ends the drain if that is `None`.
fn drain_west(rig: &mut Rig, lasting: Option<Duration>) {
    let drain = lasting.map(|lasting| v1::DrainOrder {
        region: "us-west".to_owned(),
        expires_in: Some(prost(lasting)),
        ..v1::DrainOrder::default()
    });
    rig.steer(v1::ServiceDecision {
        service: "pay".to_owned(),
        drains: drain.into_iter().collect(),
        ..v1::ServiceDecision::default()
    });
}

/// Returns an agent with two regions and default settings, whose breakers the control plane has
/// closed.
fn east_and_west() -> Rig {
    let typed = "open_duration: 10s, ramp_duration: 10s";
    let mut rig = Rig::of(two_regions().replace(typed, ""));
    rig.connect();
    rig.decide(closed());
    rig
}

/// Sends 500 requests in 10 s, while the first region fails `of_five` out of every five. Returns
/// how many were served.
fn served_while_east_fails(rig: &mut Rig, of_five: usize) -> usize {
    let east = rig.backend_state().backend.index;
    let mut served = 0;
    for nth in 0..500 {
        if let Ok(permit) = rig.ask(true) {
            let fails = permit.backend() == east && nth % 5 < of_five;
            permit.finish(if fails { FAILED } else { OutcomeClass::Success }, None);
            served += usize::from(!fails);
        }
        rig.confirm();
        rig.pass(millis(20));
    }
    served
}

#[test]
fn while_the_other_region_is_drained_one_that_serves_a_part_is_not_refused() {
    let mut rig = east_and_west();
    drain_west(&mut rig, Some(secs(600)));
    assert_eq!(served_while_east_fails(&mut rig, 3), 200);
    assert_eq!(rig.state(), StateName::Closed);
}

#[test]
fn a_drain_that_begins_while_the_local_breaker_is_open_brings_requests_back() {
    let mut rig = east_and_west();
    served_while_east_fails(&mut rig, 3);
    assert_eq!(rig.state(), StateName::Open);
    drain_west(&mut rig, Some(secs(600)));
    rig.pass(millis(20));
    assert_eq!(served_while_east_fails(&mut rig, 3), 200);
}

#[test]
fn a_dead_region_opens_again_when_the_other_is_drained() {
    let mut rig = east_and_west();
    served_while_east_fails(&mut rig, 5);
    let before = rig.count(Tally::Http5xx);
    drain_west(&mut rig, Some(secs(600)));
    served_while_east_fails(&mut rig, 5);
    let reached = rig.count(Tally::Http5xx) - before;
    // The local breaker opens after 16 failures, because this test's control plane makes no
    // decision.
    assert!(reached <= 16 + 20, "{reached} requests, trials included");
    assert_ne!(rig.state(), StateName::Closed);
}

#[test]
fn requests_leave_a_failing_region_when_the_others_drain_ends() {
    // During the drain, three failures in five leave the first region's breaker closed, and five in
    // five open it.
    for (of_five, by_itself) in [(3, false), (3, true), (5, false), (5, true)] {
        let mut rig = east_and_west();
        drain_west(&mut rig, Some(secs(if by_itself { 10 } else { 600 })));
        served_while_east_fails(&mut rig, of_five);
        if !by_itself {
            drain_west(&mut rig, None);
        }
        let served = served_while_east_fails(&mut rig, of_five);
        // The failing region had no alternative until just now, so it still gets a trial every 0.7
        // to 0.9 s.
        assert!(served >= 485, "{of_five} of five fail: {served} served");
        assert_ne!(rig.state(), StateName::Closed);
    }
}

#[test]
fn a_plan_for_other_regions_than_ours_is_not_ours() {
    let mut rig = rig();
    let mut other = plan([(0.0, 0.0), (0.0, 0.0), (1.0, 0.0)]);
    for origin in &mut other.origins {
        origin.regions.swap(0, 1);
    }
    rig.steer(other);
    assert_eq!(rig.send(10, &RequestInfo::default()), [10, 0, 0, 0]);
}

#[test]
fn an_older_plan_is_not_taken_and_the_newest_is_named_in_hello_and_on_disk() {
    let mut rig = planned([(1.0, 0.0), (0.0, 0.0), (0.0, 0.0)]);
    rig.steer(plan([(0.0, 0.0), (1.0, 0.0), (0.0, 0.0)]));
    rig.revision = 0;
    rig.steer(plan([(0.0, 0.0), (0.0, 0.0), (1.0, 0.0)]));
    assert_eq!(rig.send(10, &RequestInfo::default()), [0, 10, 0, 0]);
    let held = rig.control.steerings.to_wire(rig.now());
    assert_eq!(held.len(), 1);
    let version = held[0].version.expect("a version");
    assert_eq!((version.epoch, version.revision), (1, 2));
    let saved = Saved {
        unix_ms: 1_000_000,
        message: v1::Decisions {
            services: held,
            ..v1::Decisions::default()
        },
    };
    for (age, taken) in [(5_000, [0, 10, 0, 0]), (40_000, [10, 0, 0, 0])] {
        let mut rig = Rig::of(three_regions(""));
        let now = rig.now();
        rig.control.restore(&saved, 1_000_000 + age, now);
        rig.control.refresh_all(now);
        assert_eq!(rig.send(10, &RequestInfo::default()), taken, "{age} ms old");
    }
}

#[test]
fn a_plan_leaves_with_its_service() {
    let mut rig = planned([(0.0, 0.0), (1.0, 0.0), (0.0, 0.0)]);
    let now = rig.now();
    for yaml in [
        three_regions("").replace("pay:", "pray:"),
        three_regions(""),
    ] {
        let text = FleetText::read(2, yaml);
        let installed = rig
            .control
            .install_text(ConfigSource::ControlPlane, text, now);
        installed.expect("a good configuration");
    }
    assert_eq!(rig.control.steerings.to_wire(now), []);
    assert_eq!(rig.send(10, &RequestInfo::default()), [10, 0, 0, 0]);
}

#[test]
fn a_new_configuration_keeps_the_plan_and_the_counts() {
    let mut rig = planned([(0.0, 0.0), (1.0, 0.0), (0.0, 0.0)]);
    rig.send(10, &RequestInfo::default());
    let now = rig.now();
    let text = FleetText::read(2, three_regions("limits: {max_concurrency: 7}"));
    let installed = rig
        .control
        .install_text(ConfigSource::ControlPlane, text, now);
    installed.expect("a good configuration");
    assert_eq!(rig.send(10, &RequestInfo::default()), [0, 10, 0, 0]);
    let counters = rig.control.services["pay"].counters();
    assert_eq!(counters.get(Tally::Success), 20);
}
