//! The messages that streams get from the table.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use fleet_rules::{
    BackendName, Breaker, BreakerPolicy, ByPriority, Circuit, Mix, Plan, Steering, Timestamp,
    Version,
    ids::{RegionName, ServiceName},
    plan::OriginPlan,
};
use prost::Message;
use rampmeter_api::v1;

use super::{Changes, PublishedDecisions};

const NOW: Timestamp = Timestamp::from_millis(1_000_000);

fn name(name: &str) -> BackendName {
    BackendName::parse(name).expect("a valid name")
}

fn closed(revision: u64) -> Breaker {
    let mut breaker = Breaker::new(1, NOW);
    breaker.version.revision = revision;
    breaker
}

fn open(revision: u64) -> Breaker {
    Breaker {
        version: Version { epoch: 1, revision },
        fleet: Circuit::Open {
            since: NOW,
            until: NOW + Duration::from_secs(30),
            trips: 1,
        },
        ..closed(revision)
    }
}

fn publish(table: &PublishedDecisions, backend: &str, breaker: &Breaker) {
    table.publish(&name(backend), breaker, &BreakerPolicy::default());
}

fn decisions(frame: Bytes) -> v1::Decisions {
    let response = v1::ConnectResponse::decode(frame).expect("our own message");
    match response.message {
        Some(v1::connect_response::Message::Decisions(decisions)) => decisions,
        other => panic!("no decisions: {other:?}"),
    }
}

fn names_of(decisions: &v1::Decisions) -> Vec<&str> {
    decisions
        .decisions
        .iter()
        .map(|d| d.backend.as_str())
        .collect()
}

#[test]
fn a_new_stream_gets_everything_and_an_old_one_only_what_changed() {
    let table = PublishedDecisions::new();
    publish(&table, "pay/east", &closed(1));
    publish(&table, "pay/west", &closed(1));
    let (frame, sequence) = table.news(None, Changes::All, NOW).expect("a snapshot");
    let snapshot = decisions(frame);
    assert!(snapshot.complete);
    assert_eq!(names_of(&snapshot), ["pay/east", "pay/west"]);
    assert_eq!(table.news(Some(sequence), Changes::All, NOW), None);
    publish(&table, "pay/east", &open(2));
    let (frame, _) = table
        .news(Some(sequence), Changes::All, NOW)
        .expect("a change");
    let change = decisions(frame);
    assert!(!change.complete);
    assert_eq!(names_of(&change), ["pay/east"]);
}

#[test]
fn a_slow_stream_gets_one_message_for_many_changes() {
    let table = PublishedDecisions::new();
    publish(&table, "pay/east", &closed(1));
    let (_, sequence) = table.news(None, Changes::All, NOW).expect("a snapshot");
    for revision in 2..100 {
        publish(&table, "pay/east", &open(revision));
    }
    let (frame, newest) = table
        .news(Some(sequence), Changes::All, NOW)
        .expect("a change");
    let change = decisions(frame);
    assert_eq!(change.decisions.len(), 1);
    assert_eq!(change.decisions[0].version.expect("set").revision, 99);
    assert_eq!(table.news(Some(newest), Changes::All, NOW), None);
}

#[test]
fn an_older_decision_never_replaces_a_newer_one() {
    let table = PublishedDecisions::new();
    publish(&table, "pay/east", &open(5));
    let sequence = table.sequence();
    publish(&table, "pay/east", &closed(4));
    assert_eq!(table.sequence(), sequence);
    let mut newer_epoch = closed(1);
    newer_epoch.version.epoch = 2;
    publish(&table, "pay/east", &newer_epoch);
    assert_eq!(table.sequence(), sequence + 1);
}

#[test]
fn a_removed_backend_is_named_until_it_comes_back() {
    let table = PublishedDecisions::new();
    publish(&table, "pay/east", &closed(1));
    let (_, sequence) = table.news(None, Changes::All, NOW).expect("a snapshot");
    table.retain(|_| false);
    let (frame, gone) = table
        .news(Some(sequence), Changes::All, NOW)
        .expect("a change");
    assert_eq!(decisions(frame).removed, ["pay/east"]);
    publish(&table, "pay/east", &closed(1));
    let (frame, _) = table.news(Some(gone), Changes::All, NOW).expect("a change");
    let back = decisions(frame);
    assert_eq!((names_of(&back), back.removed.len()), (vec!["pay/east"], 0));
}

#[test]
fn streams_that_ask_for_the_same_share_one_encoding_while_it_is_fresh() {
    let table = PublishedDecisions::new();
    publish(&table, "pay/east", &open(1));
    let frame = |at| table.news(None, Changes::All, at).expect("a snapshot").0;
    let first = frame(NOW);
    let second = frame(NOW + Duration::from_millis(20));
    assert_eq!(first.as_ptr(), second.as_ptr(), "one allocation");
    let later = frame(NOW + Duration::from_secs(10));
    let left = decisions(later).decisions[0].fleet.and_then(|c| c.retry_in);
    assert_eq!(
        left.expect("open").seconds,
        20,
        "times are relative to the sending"
    );
}

#[test]
fn a_store_that_goes_away_is_a_change() {
    let table = PublishedDecisions::new();
    let (_, sequence) = table.news(None, Changes::All, NOW).expect("a snapshot");
    table.set_store_unavailable(true);
    let (frame, away) = table
        .news(Some(sequence), Changes::All, NOW)
        .expect("a change");
    assert!(decisions(frame).store_unavailable);
    table.set_store_unavailable(true);
    assert_eq!(table.news(Some(away), Changes::All, NOW), None);
}

#[test]
fn what_is_decided_about_a_service_travels_in_the_same_message() {
    let table = PublishedDecisions::new();
    let pay = ServiceName::new("pay").expect("a valid name");
    let steering = |revision| Steering {
        version: Version { epoch: 1, revision },
        ..Steering::default()
    };
    table.publish_service(&pay, &steering(4));
    publish(&table, "pay/east", &closed(1));
    let (frame, sequence) = table.news(None, Changes::All, NOW).expect("a snapshot");
    let snapshot = decisions(frame);
    assert_eq!(snapshot.services[0].service, "pay");
    assert_eq!(names_of(&snapshot), ["pay/east"]);
    table.publish_service(&pay, &steering(4));
    table.publish_service(&pay, &steering(3));
    assert_eq!(
        table.news(Some(sequence), Changes::All, NOW),
        None,
        "nothing newer"
    );
    let critical = ByPriority([1.0, 0.0, 0.0, 0.0]);
    let other = Steering {
        mix: Mix::of(critical),
        ..steering(5)
    };
    table.publish_service(&pay, &other);
    let (frame, _) = table
        .news(Some(sequence), Changes::All, NOW)
        .expect("a change");
    let change = decisions(frame);
    let version = change.services[0].version.expect("set");
    assert_eq!((version.revision, change.decisions.len()), (5, 0));
}

#[test]
fn what_only_control_planes_know_of_a_service_is_not_sent() {
    let table = PublishedDecisions::new();
    let shop = ServiceName::new("shop").expect("a name");
    let learned = |revision, capacity| Steering {
        version: Version { epoch: 1, revision },
        learned: [(RegionName::new("us-east").expect("a name"), capacity)].into(),
        ..Steering::default()
    };
    table.publish_service(&shop, &learned(1, 100.0));
    let sequence = table.sequence();
    table.publish_service(&shop, &learned(2, 200.0));
    assert_eq!(table.sequence(), sequence);
    assert!(table.has_service(
        "shop",
        Version {
            epoch: 1,
            revision: 2
        }
    ));
    // A skipped revision must be sent, because it supersedes a version that an agent may hold.
    table.publish_service(&shop, &learned(9, 200.0));
    assert_eq!(table.sequence(), sequence + 1);
}

fn planned(revision: u64, demand: f64, home: f64) -> Steering {
    let names = ["east", "west"];
    let regions = names.map(|name| RegionName::new(name).expect("a name"));
    let origin = OriginPlan {
        demand,
        mix: Mix::default(),
        shares: vec![home, 1.0 - home],
        headrooms: vec![0.0, 0.0],
        home: 0,
    };
    let plan = Plan {
        origins: [(regions.into(), origin)].into(),
        regions: BTreeMap::new(),
        shed: 0.0,
        created: NOW,
    };
    Steering {
        version: Version { epoch: 1, revision },
        plan: Some(plan),
        ..Steering::default()
    }
}

#[test]
fn streams_are_not_woken_for_mere_figures() {
    let table = PublishedDecisions::new();
    let pay = ServiceName::new("pay").expect("a name");
    let mut watch = table.watch();
    let mut wakes = |table: &PublishedDecisions, steering| {
        watch.mark_unchanged();
        table.publish_service(&pay, &steering);
        watch.has_changed().expect("the table lives")
    };
    assert!(wakes(&table, planned(1, 100.0, 1.0)));
    let (_, told) = table.news(None, Changes::All, NOW).expect("a snapshot");
    assert!(!wakes(&table, planned(2, 200.0, 1.0)));
    assert!(
        table
            .news(Some(told), Changes::Urgent, Timestamp::default())
            .is_none()
    );
    let (frame, _) = table.news(Some(told), Changes::All, NOW).expect("news");
    assert_eq!(decisions(frame).services.len(), 1);
    assert!(wakes(&table, planned(3, 200.0, 0.5)), "requests move");
    assert!(wakes(&table, planned(4, 200.0, 0.6)), "and return");
    let thousand: Vec<_> = (0..1000).map(|_| table.watch()).collect();
    let (_, told) = table.news(None, Changes::All, NOW).expect("a snapshot");
    assert!(!wakes(&table, planned(5, 200.0, 0.7)));
    assert!(
        table
            .news(Some(told), Changes::Urgent, Timestamp::default())
            .is_some()
    );
    assert!(wakes(&table, planned(6, 200.0, 0.3)));
    drop(thousand);
}

#[test]
fn a_new_headroom_is_sent_at_once_and_to_many_streams_without_waking_them() {
    let table = PublishedDecisions::new();
    let pay = ServiceName::new("pay").expect("a name");
    let mut watch = table.watch();
    table.publish_service(&pay, &planned(1, 100.0, 1.0));
    let mut is_woken_and_due = |revision, headroom| {
        let mut steering = planned(revision, 100.0, 1.0);
        let plan = steering.plan.as_mut().expect("planned");
        for origin in plan.origins.values_mut() {
            origin.headrooms[1] = headroom;
        }
        let (_, told) = table.news(None, Changes::All, NOW).expect("a snapshot");
        watch.mark_unchanged();
        table.publish_service(&pay, &steering);
        let is_due = table.news(Some(told), Changes::Urgent, NOW).is_some();
        (watch.has_changed().expect("the table lives"), is_due)
    };
    assert_eq!(is_woken_and_due(2, 0.8), (true, true), "more");
    assert_eq!(is_woken_and_due(3, 0.3), (true, true), "less");
    assert_eq!(is_woken_and_due(4, 0.31), (false, false), "noise");
    let _thousand: Vec<_> = (0..1000).map(|_| table.watch()).collect();
    assert_eq!(is_woken_and_due(5, 0.1), (false, true));
}

#[test]
fn streams_that_know_other_figures_share_one_message_about_an_outage() {
    let table = PublishedDecisions::new();
    let names = ["pay", "shop"].map(|name| ServiceName::new(name).expect("a name"));
    for name in &names {
        table.publish_service(name, &planned(1, 100.0, 1.0));
    }
    publish(&table, "pay/east", &closed(1));
    let all = |told| table.news(told, Changes::All, NOW).expect("news");
    let (_, first) = all(None);
    table.publish_service(&names[0], &planned(2, 200.0, 1.0));
    let (_, second) = all(Some(first));
    table.publish_service(&names[1], &planned(2, 200.0, 1.0));
    publish(&table, "pay/east", &open(2));
    let urgent = |told| table.news(Some(told), Changes::Urgent, NOW);
    let (to_first, first) = urgent(first).expect("news");
    let (to_second, _) = urgent(second).expect("news");
    assert_eq!(to_first.as_ptr(), to_second.as_ptr(), "one allocation");
    let told = decisions(to_first);
    assert_eq!(
        (names_of(&told), told.services.len()),
        (vec!["pay/east"], 0)
    );
    assert_eq!(urgent(first), None);
    let (rest, first) = all(Some(first));
    assert_eq!(decisions(rest).services.len(), 2, "the figures follow");
    publish(&table, "pay/east", &closed(3));
    let (_, first) = urgent(first).expect("news");
    assert!(
        table
            .news(Some(first), Changes::All, Timestamp::default())
            .is_none(),
        "it knows all"
    );
    table.publish_service(&names[0], &planned(3, 200.0, 0.5));
    table.publish_service(&names[0], &planned(4, 300.0, 0.5));
    let (moved, _) = urgent(first).expect("news");
    let moved = decisions(moved).services;
    assert_eq!(moved[0].version.expect("set").revision, 4);
}

#[test]
fn a_policy_that_says_the_same_to_agents_is_not_sent() {
    let table = PublishedDecisions::new();
    let policy = BreakerPolicy::default();
    table.publish(&name("a/x"), &closed(1), &policy);
    let sequence = table.sequence();
    let alone = BreakerPolicy {
        is_alone: true,
        ..policy.clone()
    };
    table.publish(&name("a/x"), &closed(1), &alone);
    assert!(table.is_alone(&name("a/x")));
    assert_eq!(table.sequence(), sequence);
    let other_ramp = BreakerPolicy {
        ramp_duration: Duration::from_secs(99),
        ..policy
    };
    table.publish(&name("a/x"), &closed(1), &other_ramp);
    assert_eq!(table.sequence(), sequence + 1);
}

#[test]
fn findings_of_health_checks_are_sent_when_they_change() {
    let table = PublishedDecisions::new();
    let found = |endpoints: &[&str]| v1::BackendHealth {
        backend: "pay/east".to_owned(),
        unhealthy: endpoints
            .iter()
            .map(|endpoint| v1::UnhealthyEndpoint {
                endpoint: (*endpoint).to_owned(),
                pops: Vec::new(),
            })
            .collect(),
    };
    table.publish_health(&name("pay/east"), found(&["http://10.0.0.1"]));
    let (frame, sequence) = table.news(None, Changes::All, NOW).expect("a snapshot");
    assert_eq!(decisions(frame).health, [found(&["http://10.0.0.1"])]);
    table.publish_health(&name("pay/east"), found(&["http://10.0.0.1"]));
    assert_eq!(table.news(Some(sequence), Changes::All, NOW), None);
    table.publish_health(&name("pay/east"), found(&[]));
    let (frame, _) = table
        .news(Some(sequence), Changes::All, NOW)
        .expect("a change");
    assert_eq!(decisions(frame).health, [found(&[])], "all are healthy");
}
