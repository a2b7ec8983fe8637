//! Tests that a low, steady failure rate does not change any breaker.

use std::time::{Duration, Instant};

use e2e::{Fleet, FleetFile};
use rampmeter_api::v1::EventKind;
use rampmeter_demo::backend::{Behaviour, ScriptedBackend};

#[tokio::test(flavor = "multi_thread")]
async fn one_per_cent_of_failures_changes_nothing() {
    let backend = ScriptedBackend::local("us-east")
        .await
        .expect("a free port");
    let file = FleetFile::new(4, &["us-east"]).service("pay", &[("us-east", backend.address())]);
    let fleet = Fleet::start(&file, 5).await.expect("a fleet");
    backend.behave(Behaviour::flaky(0.01));
    let start = Instant::now();
    let mut load = fleet.load("pay", 500.0);
    load.duration = Duration::from_secs(60);
    let records = load.start().finish().await;
    assert!(start.elapsed() >= Duration::from_secs(59));
    let failed = records.iter().filter(|record| record.is_failed()).count();
    println!("{failed} of {} requests failed", records.len());
    let refused: Vec<_> = records
        .iter()
        .filter(|record| record.is_refused())
        .collect();
    assert!(refused.is_empty(), "refused without reason: {refused:?}");
    assert!(
        (28_500..31_500).contains(&records.len()),
        "{} requests",
        records.len()
    );
    assert!(
        (200..400).contains(&failed),
        "{failed} failures, 300 expected"
    );
    let api = fleet.control_planes[0].api().await.expect("a replica");
    let events = api.events("pay/us-east").await.expect("events");
    let moved: Vec<_> = events
        .iter()
        .filter(|event| event.kind() == EventKind::Transition)
        .collect();
    assert!(moved.is_empty(), "{moved:?}");
}
