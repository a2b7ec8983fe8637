//! Tests of requests to a backend that is at its learned concurrency limit.

use std::time::Duration;

use agent_core::admit::counts::recorder::Tally;
use tokio::time::sleep;

use super::{
    GET, OK,
    retries::endpoints,
    rig::{Rig, Scripted, Wire, fleet, within},
};

pub(super) fn limit(rig: &Rig, region: &str, slots: u32) {
    rig.backend(region).shared.set_learned_limit(Some(slots));
}

pub(super) async fn holds(rig: &Rig, region: &str, count: u32) {
    within(async {
        while rig.backend(region).shared.stall.held() != count {
            sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
}

pub(super) async fn sent(rig: &Rig, request: &str) -> Wire {
    let mut client = rig.client().await;
    client.write(request).await;
    client
}

/// Sends a request and waits until it reaches `region`. Returns the client's and the backend's
/// connections.
pub(super) async fn in_flight(rig: &Rig, region: &Scripted) -> (Wire, Wire) {
    let client = sent(rig, GET).await;
    let mut upstream = region.accept().await;
    upstream.head().await;
    (client, upstream)
}

/// Responds with `Connection: close`, so that the next request needs a new connection.
pub(super) async fn answer(mut upstream: Wire) {
    upstream
        .write("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n")
        .await;
}

pub(super) async fn serves(region: &Scripted, mut client: Wire) {
    let mut upstream = region.accept().await;
    upstream.head().await;
    upstream.write(OK).await;
    assert!(client.head().await.starts_with("http/1.1 200"));
}

/// Starts an agent whose backend has a concurrency limit of 1, with one request already in flight.
async fn full(settings: &str) -> (Rig, Scripted, Wire, Wire) {
    let script = Scripted::start().await;
    let rig = Rig::in_front_of(script.address, settings);
    limit(&rig, "r", 1);
    let (client, upstream) = in_flight(&rig, &script).await;
    (rig, script, client, upstream)
}

#[tokio::test]
async fn a_header_frees_its_place_although_the_body_goes_on() {
    let (rig, script, _first, mut upstream) = full("").await;
    let second = sent(&rig, GET).await;
    holds(&rig, "r", 1).await;
    upstream
        .write("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n")
        .await;
    serves(&script, second).await;
    assert_eq!(rig.served(Tally::Refused), 0);
}

#[tokio::test]
async fn a_long_poll_passes_a_full_limit_unless_its_route_denies_that_it_is_one() {
    let routes = "routes: [{path_prefix: /}, {path: /yes, long_poll: true}, \
                  {path: /no, long_poll: false}]";
    let (rig, script, _first, _upstream) = full(routes).await;
    let get = |target: &str| format!("GET {target} HTTP/1.1\r\nhost: a\r\n\r\n");
    let _ordinary = sent(&rig, &get("/no?wait=20s")).await;
    holds(&rig, "r", 1).await;
    for target in ["/yes", "/?wait=20s"] {
        let mut client = sent(&rig, &get(target)).await;
        let mut upstream = script.accept().await;
        assert!(upstream.head().await.contains(target));
        answer(upstream).await;
        assert!(client.head().await.starts_with("http/1.1 200"));
    }
}

#[tokio::test]
async fn a_slow_upload_gives_back_its_place() {
    let script = Scripted::start().await;
    let rig = Rig::in_front_of(script.address, "");
    limit(&rig, "r", 1);
    let _slow = sent(
        &rig,
        "POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n1\r\nx\r\n",
    )
    .await;
    let _upstream = script.accept().await;
    serves(&script, sent(&rig, GET).await).await;
}

#[tokio::test]
async fn a_request_whose_caller_has_left_keeps_its_place_until_its_answer() {
    let (rig, script, first, mut upstream) = full("").await;
    drop(first);
    rig.in_flight(0).await;
    let second = sent(&rig, GET).await;
    holds(&rig, "r", 1).await;
    upstream.quiet().await;
    answer(upstream).await;
    serves(&script, second).await;
}

#[tokio::test]
async fn a_full_queue_gives_way_to_a_higher_priority_only() {
    let (rig, script, _first, upstream) =
        full("priority: {header: x-priority}\n    limits: {max_queue: 1}").await;
    let mut normal = sent(&rig, GET).await;
    holds(&rig, "r", 1).await;
    assert!(
        sent(&rig, GET)
            .await
            .head()
            .await
            .contains("reason=throttle")
    );
    let critical = sent(
        &rig,
        "GET / HTTP/1.1\r\nhost: a\r\nx-priority: CRITICAL\r\n\r\n",
    )
    .await;
    assert!(normal.head().await.contains("reason=throttle"));
    answer(upstream).await;
    serves(&script, critical).await;
    assert_eq!(rig.served(Tally::Refused), 2);
}

#[tokio::test]
async fn a_caller_that_leaves_the_queue_counts_as_abandoned() {
    let (rig, _script, _first, _upstream) = full("").await;
    let second = sent(&rig, GET).await;
    holds(&rig, "r", 1).await;
    drop(second);
    holds(&rig, "r", 0).await;
    assert_eq!(
        (rig.served(Tally::Abandoned), rig.served(Tally::Refused)),
        (1, 0)
    );
}

#[tokio::test]
async fn the_files_times_end_the_wait() {
    for settings in [
        "breaker: {latency_target: 50ms}",
        "limits: {queue_timeout: 50ms}",
    ] {
        let script = Scripted::start().await;
        let rig = Rig::with_held_clock(&fleet(&[("r", script.address)], settings));
        limit(&rig, "r", 1);
        let _first = in_flight(&rig, &script).await;
        let mut second = sent(&rig, GET).await;
        let head = rig.while_time_passes(second.head()).await;
        assert!(head.contains("reason=throttle"), "{head}");
        assert!(rig.clock().elapsed() < Duration::from_secs(5), "{settings}");
    }
}

#[tokio::test]
async fn an_unhealthy_endpoint_gets_no_request_while_the_healthy_one_is_full() {
    let healthy = Scripted::start().await;
    let unhealthy = super::endpoints::Same::start(http::StatusCode::OK).await;
    let rig = Rig::start(&endpoints(&[healthy.address, unhealthy.address], ""));
    let backend = rig.backend("r");
    let addresses = &backend.shared.addresses;
    let targets = addresses.targets();
    let target = targets
        .iter()
        .find(|t| t.address == Some(unhealthy.address));
    let target = target.expect("it is listed");
    addresses.set_failing(target, true);
    limit(&rig, "r", 1);
    let (_client, mut upstream) = in_flight(&rig, &healthy).await;
    let mut queued = Vec::new();
    for count in 1..=4 {
        queued.push(sent(&rig, GET).await);
        holds(&rig, "r", count).await;
    }
    for _ in &queued {
        answer(upstream).await;
        upstream = healthy.accept().await;
        upstream.head().await;
    }
    assert_eq!(unhealthy.requests(), 0);
}
