//! Tests that the retry of a write stays in a region that can serve it.

use std::{net::SocketAddr, time::Duration};

use breaker_core::Timestamp;
use fleet_client::admit::{counts::recorder::Tally, rejection::RejectionReason};
use http::StatusCode;

use super::{
    GET, OK,
    backpressure::sent,
    endpoints::Same,
    other_endpoint::{POST, status, with_far},
    retries::{endpoints, nobody},
    rig::{Rig, Scripted, fleet},
};

const PUT: &str = "PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n";
const DELETE: &str = "DELETE / HTTP/1.1\r\nhost: a\r\n\r\n";
const NO_EJECTION: &str = "ejection: {consecutive_failures: 0}";

fn stopped(count: usize) -> Vec<SocketAddr> {
    Vec::from_iter((0..count).map(|_| nobody()))
}

#[tokio::test]
async fn a_rejected_put_or_delete_goes_to_another_region_only_if_the_fleet_file_allows_it() {
    for (settings, request, expected) in [
        ("", PUT, "503"),
        ("", DELETE, "503"),
        ("retry: {}", PUT, "503"),
        ("", GET, "200"),
        ("failover: {interchangeable: true}", PUT, "200"),
        ("routes: [{path_prefix: /, repeatable: true}]", PUT, "200"),
    ] {
        let busy = Same::start(StatusCode::SERVICE_UNAVAILABLE).await;
        let far = Same::start(StatusCode::OK).await;
        let regions = [("r", busy.address), ("far", far.address)];
        let rig = Rig::start(&fleet(&regions, settings));
        assert_eq!(
            status(&rig, request).await,
            expected,
            "{settings} {request}"
        );
        assert_eq!(far.requests(), usize::from(expected == "200"));
    }
}

#[tokio::test]
async fn a_read_that_the_standby_does_not_find_goes_to_the_region_that_has_the_writes() {
    for (settings, in_standby, expected, at_home) in [
        ("", StatusCode::NOT_FOUND, "200", 1),
        ("", StatusCode::NO_CONTENT, "204", 0),
        (
            "failover: {interchangeable: true}",
            StatusCode::NOT_FOUND,
            "404",
            0,
        ),
    ] {
        let near = Same::start(StatusCode::OK).await;
        let far = Same::start(in_standby).await;
        let rig = with_far(&[near.address], &far, settings);
        let avoid = &rig.backend("r").shared.avoid;
        avoid.slow(
            Timestamp::default(),
            Duration::from_secs(86_400 * 365 * 100),
        );
        assert_eq!(status(&rig, GET).await, expected, "{settings}");
        assert_eq!((near.requests(), far.requests()), (at_home, 1));
    }
}

#[tokio::test]
async fn the_404_of_a_standby_is_final_while_the_first_region_is_down() {
    let far = Same::start(StatusCode::NOT_FOUND).await;
    let rig = with_far(&[nobody()], &far, "");
    rig.refuse("r", RejectionReason::Open, Duration::MAX);
    assert_eq!(status(&rig, GET).await, "404");
    assert_eq!(far.requests(), 1);
}

#[tokio::test]
async fn a_put_stays_if_one_endpoint_rejects_it_and_the_other_has_stopped() {
    let busy = Same::start(StatusCode::SERVICE_UNAVAILABLE).await;
    let far = Same::start(StatusCode::OK).await;
    let rig = with_far(&[busy.address, nobody()], &far, NO_EJECTION);
    for _ in 0..10 {
        status(&rig, PUT).await;
    }
    assert_eq!(far.requests(), 0);
}

#[tokio::test]
async fn a_put_whose_connection_broke_is_resent_within_its_region() {
    let (near, far) = (Scripted::start().await, Same::start(StatusCode::OK).await);
    let rig = with_far(&[near.address], &far, "");
    let mut client = sent(&rig, PUT).await;
    near.accept().await.head().await;
    let mut upstream = near.accept().await;
    upstream.head().await;
    upstream.write(OK).await;
    assert!(client.head().await.starts_with("http/1.1 200"));
    assert_eq!(far.requests(), 0);
}

#[tokio::test]
async fn a_put_that_fails_after_the_breaker_has_opened_goes_to_another_region() {
    let (near, far) = (Scripted::start().await, Same::start(StatusCode::OK).await);
    let rig = with_far(&[near.address], &far, "");
    let mut client = sent(&rig, PUT).await;
    let mut upstream = near.accept().await;
    upstream.head().await;
    rig.refuse("r", RejectionReason::Open, Duration::MAX);
    drop(upstream);
    assert!(client.head().await.starts_with("http/1.1 200"));
    assert_eq!(far.requests(), 1);
}

#[tokio::test]
async fn a_request_finds_the_last_running_endpoint_without_using_up_its_retries() {
    let running = Same::start(StatusCode::OK).await;
    let far = Same::start(StatusCode::OK).await;
    let near = [stopped(6), vec![running.address]].concat();
    for request in [POST, GET] {
        for _ in 0..8 {
            let alone = Rig::start(&endpoints(&near, NO_EJECTION));
            for rig in [alone, with_far(&near, &far, NO_EJECTION)] {
                assert_eq!(status(&rig, request).await, "200");
            }
        }
    }
    assert_eq!((running.requests(), far.requests()), (32, 0));
}

#[tokio::test]
async fn a_write_leaves_a_region_that_refuses_connections_after_a_few_attempts() {
    for (count, attempts) in [(1, 1), (3, 3), (30, 8)] {
        let far = Same::start(StatusCode::OK).await;
        let rig = with_far(&stopped(count), &far, "");
        assert_eq!(status(&rig, POST).await, "200");
        let retries = rig.count("r", Tally::Retry) + rig.count("far", Tally::Retry);
        assert_eq!((retries, far.requests()), (attempts, 1), "{count}");
    }
}

#[tokio::test]
async fn a_request_tries_each_stopped_endpoint_once_unless_retries_are_off() {
    for (settings, retries) in [("", 4), ("retry: {max_retries: 0}", 0)] {
        let rig = Rig::start(&endpoints(&stopped(5), settings));
        assert_eq!(status(&rig, POST).await, "502");
        assert_eq!(rig.count("r", Tally::Retry), retries, "{settings}");
    }
}
