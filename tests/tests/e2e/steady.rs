//! Tests that a low, steady failure rate does not change any breaker. The simulations in
//! `tools/simulator/src/tests/breakers.rs` check the same for longer.

use std::time::Instant;

use e2e::{Fleet, FleetFile};
use rampmeter_api::v1::EventKind;
use rampmeter_demo::backend::{Behaviour, ScriptedBackend};

#[tokio::test(flavor = "multi_thread")]
async fn one_per_cent_of_failures_changes_nothing() {
    fail_one_per_cent(1, 200.0, 1000).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: .ci/slow runs this test"]
async fn one_per_cent_of_failures_changes_nothing_for_twenty_agents_in_a_minute() {
    fail_one_per_cent(5, 500.0, 30_000).await;
}

/// Sends `count` requests through four POPs to a backend that fails one request in a hundred.
async fn fail_one_per_cent(agents_per_pop: usize, rate: f64, count: u64) {
    let backend = ScriptedBackend::local("us-east")
        .await
        .expect("a free port");
    let file = FleetFile::new(4, &["us-east"]).service("pay", &[("us-east", backend.address())]);
    let fleet = Fleet::start(&file.ignoring_latency(), agents_per_pop)
        .await
        .expect("a fleet");
    backend.behave(Behaviour::flaky(0.01));
    let start = Instant::now();
    let mut load = fleet.load("pay", rate);
    load.count = Some(count);
    let records = load.start().finish().await;
    let failed = records.iter().filter(|record| record.is_failed()).count();
    println!("{failed} of {} requests failed", records.len());
    let refused: Vec<_> = records
        .iter()
        .filter(|record| record.is_refused())
        .collect();
    assert!(refused.is_empty(), "refused without reason: {refused:?}");
    let receipts = backend.receipts().since(start);
    let scripted = receipts.iter().filter(|receipt| receipt.affected).count();
    assert_eq!(receipts.len() as u64, count, "requests at the backend");
    assert!(scripted > 0, "the backend failed no request");
    assert_eq!(failed, scripted, "failures at the clients and the backend");
    let api = fleet.control_planes[0].api().await.expect("a replica");
    let events = api.events("pay/us-east").await.expect("events");
    let moved: Vec<_> = events
        .iter()
        .filter(|event| event.kind() == EventKind::Transition)
        .collect();
    assert!(moved.is_empty(), "{moved:?}");
}
