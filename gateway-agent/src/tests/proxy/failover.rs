//! Tests of requests that fail over to a region that is at its concurrency limit.

use std::time::Duration;

use agent_core::admit::{counts::recorder::Tally, rejection::RejectionReason};

use super::{
    GET,
    backpressure::{answer, holds, in_flight, limit, sent, serves},
    rig::{Rig, Scripted, fleet},
};

/// Starts an agent in which the breaker of region `r` is open, and region `far` has no spare
/// capacity.
async fn full(settings: &str) -> (Rig, Scripted, Scripted) {
    let near = Scripted::start().await;
    let far = Scripted::start().await;
    let rig = Rig::start(&fleet(
        &[("r", near.address), ("far", far.address)],
        settings,
    ));
    rig.refuse("r", RejectionReason::Open, Duration::MAX);
    limit(&rig, "far", 0);
    (rig, near, far)
}

#[tokio::test]
async fn a_request_whose_region_is_open_waits_for_room_in_another() {
    let (rig, _near, far) = full("").await;
    limit(&rig, "far", 1);
    let (_first, upstream) = in_flight(&rig, &far).await;
    let client = sent(&rig, GET).await;
    holds(&rig, "far", 1).await;
    answer(upstream).await;
    serves(&far, client).await;
    assert_eq!(rig.served(Tally::Refused), 0);
}

#[tokio::test]
async fn a_waiting_request_leaves_for_the_region_that_has_room_first() {
    let near = Scripted::start().await;
    let far = Scripted::start().await;
    let rig = Rig::start(&fleet(&[("r", near.address), ("far", far.address)], ""));
    limit(&rig, "r", 1);
    limit(&rig, "far", 1);
    let _first = in_flight(&rig, &near).await;
    let (_second, upstream) = in_flight(&rig, &far).await;
    let third = sent(&rig, GET).await;
    holds(&rig, "r", 1).await;
    answer(upstream).await;
    serves(&far, third).await;
}

#[tokio::test]
async fn a_trial_does_not_wait() {
    let (rig, near, _far) = full("").await;
    limit(&rig, "r", 0);
    rig.grant_trial("r");
    serves(&near, sent(&rig, GET).await).await;
}

#[tokio::test]
async fn one_too_many_gets_the_refusal_of_its_first_region() {
    let (rig, _near, _far) = full("limits: {max_concurrency: 1}").await;
    let _first = sent(&rig, GET).await;
    holds(&rig, "far", 1).await;
    assert!(sent(&rig, GET).await.head().await.contains("reason=open"));
    assert_eq!(rig.served(Tally::Refused), 1);
}

#[tokio::test]
async fn none_is_held_beyond_the_total_time_out() {
    let (rig, _near, _far) =
        full("timeouts: {connect: 100ms, response_headers: 100ms, total: 200ms}").await;
    assert!(sent(&rig, GET).await.head().await.contains("reason=open"));
}

#[tokio::test]
async fn a_third_region_with_room_serves_at_once() {
    let unused = Scripted::start().await;
    let third = Scripted::start().await;
    let regions = [
        ("r", unused.address),
        ("far", unused.address),
        ("third", third.address),
    ];
    let rig = Rig::start(&fleet(&regions, ""));
    rig.refuse("r", RejectionReason::Open, Duration::MAX);
    limit(&rig, "far", 0);
    serves(&third, sent(&rig, GET).await).await;
}

#[tokio::test]
async fn a_retry_goes_to_the_third_region_only_if_the_second_is_loaded_and_busier() {
    for is_loaded in [false, true] {
        let near = Scripted::start().await;
        let far = Scripted::start().await;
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
