//! Requests that fail over to a region at its failover limit.

use std::time::Duration;

use fleet_client::admit::{recorder::Tally, refusal::RefusalReason};
use tokio::time::sleep;

use super::{
    GET, OK,
    rig::{Rig, Scripted, Wire, fleet, within},
    stall::meter,
};

/// Region `r` is open, and `far` has no room.
async fn full(settings: &str) -> (Rig, Scripted, Scripted) {
    let (near, far) = (Scripted::start().await, Scripted::start().await);
    let rig = Rig::start(&fleet(
        &[("r", near.address), ("far", far.address)],
        settings,
    ));
    rig.refuse("r", RefusalReason::Open, Duration::MAX);
    rig.backend("far").shared.failover.set(Some(0));
    (rig, near, far)
}

async fn holds(rig: &Rig, count: u32) {
    within(async {
        while rig.backend("far").shared.stall.held() != count {
            sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
}

async fn sent(rig: &Rig, request: &str) -> Wire {
    let mut client = rig.client().await;
    client.write(request).await;
    client
}

async fn serves(region: &Scripted, mut client: Wire) {
    let mut upstream = region.accept().await;
    upstream.head().await;
    upstream.write(OK).await;
    assert!(client.head().await.starts_with("http/1.1 200"));
}

#[tokio::test]
async fn a_held_request_is_served_when_there_is_room_or_its_region_closes() {
    for closes in [false, true] {
        let (rig, near, far) = full("").await;
        let client = sent(&rig, GET).await;
        holds(&rig, 1).await;
        match closes {
            true => meter(&rig, None),
            false => rig.backend("far").shared.failover.set(Some(1)),
        }
        serves(if closes { &near } else { &far }, client).await;
        assert_eq!(rig.served(Tally::Refused), 0);
    }
}

#[tokio::test]
async fn neither_a_high_priority_nor_a_trial_is_held() {
    let (rig, near, far) = full("priority: {header: x-priority}").await;
    let high = "GET / HTTP/1.1\r\nhost: a\r\nx-priority: HIGH\r\n\r\n";
    serves(&far, sent(&rig, high).await).await;
    rig.grant_trial("r");
    serves(&near, sent(&rig, GET).await).await;
}

#[tokio::test]
async fn one_too_many_is_refused_and_one_whose_caller_leaves_counts_as_refused() {
    let (rig, _near, _far) = full("limits: {max_concurrency: 1}").await;
    let client = sent(&rig, GET).await;
    holds(&rig, 1).await;
    assert!(sent(&rig, GET).await.head().await.contains("reason=open"));
    drop(client);
    holds(&rig, 0).await;
    assert_eq!(rig.served(Tally::Refused), 2);
}

#[tokio::test]
async fn none_is_held_beyond_the_total_time_out() {
    let (rig, _near, _far) =
        full("timeouts: {connect: 100ms, response_headers: 100ms, total: 200ms}").await;
    assert!(sent(&rig, GET).await.head().await.contains("reason=open"));
}

#[tokio::test]
async fn a_throttled_request_exceeds_the_limit_only_while_callers_are_patient() {
    let (rig, _near, far) = full("").await;
    meter(&rig, Some(0.0));
    serves(&far, sent(&rig, GET).await).await;
    rig.backend("r")
        .shared
        .failover
        .set_callers_leave_soon(true);
    assert!(
        sent(&rig, GET)
            .await
            .head()
            .await
            .contains("reason=throttle")
    );
}

#[tokio::test]
async fn a_third_region_with_room_serves_at_once() {
    let (unused, third) = (Scripted::start().await, Scripted::start().await);
    let regions = [
        ("r", unused.address),
        ("far", unused.address),
        ("third", third.address),
    ];
    let rig = Rig::start(&fleet(&regions, ""));
    rig.refuse("r", RefusalReason::Open, Duration::MAX);
    rig.backend("far").shared.failover.set(Some(0));
    serves(&third, sent(&rig, GET).await).await;
}

#[tokio::test]
async fn a_retry_goes_to_the_third_region_only_if_the_second_is_loaded_and_busier() {
    for is_loaded in [false, true] {
        let (near, far) = (Scripted::start().await, Scripted::start().await);
        let third = Scripted::start().await;
        let regions = [
            ("r", near.address),
            ("far", far.address),
            ("third", third.address),
        ];
        let rig = Rig::start(&fleet(&regions, ""));
        rig.backend("far").shared.avoid.set_loaded(is_loaded);
        let _first = sent(&rig, GET).await;
        near.accept().await.head().await;
        let _waits = far.accept().await;
        let second = sent(&rig, GET).await;
        near.accept().await.head().await;
        serves(if is_loaded { &third } else { &far }, second).await;
    }
}
