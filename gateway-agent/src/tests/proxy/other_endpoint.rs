//! Tests that a request that one endpoint rejects or resets is retried on another endpoint of the
//! same backend.

use std::net::SocketAddr;

use agent_core::admit::counts::recorder::Tally;
use http::StatusCode;

use super::{
    GET,
    endpoints::{Same, fleet},
    retries::{endpoints, nobody},
    rig::{Rig, Scripted, interchangeable},
    siblings::endpoint,
};

const BUSY: StatusCode = StatusCode::SERVICE_UNAVAILABLE;
pub(super) const POST: &str = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n";

pub(super) async fn status(rig: &Rig, request: &str) -> String {
    let mut client = rig.client().await;
    client.write(request).await;
    client.head().await["http/1.1 ".len()..][..3].to_owned()
}

/// Starts an agent with the endpoints `near` in region `r`, and an interchangeable region `far`.
pub(super) fn with_far(near: &[SocketAddr], far: &Same, settings: &str) -> Rig {
    Rig::start(&interchangeable(&near_and_far(near, far, settings)))
}

/// Returns the fleet file of [`with_far`], but leaves `failover.interchangeable` to `settings`.
pub(super) fn near_and_far(near: &[SocketAddr], far: &Same, settings: &str) -> String {
    let far = format!(
        "backends: {{far: {{endpoints: ['http://{}']}}, ",
        far.address
    );
    let file = endpoints(near, settings).replace("backends: {", &far);
    file.replace("[r]", "[r, far]")
}

#[tokio::test]
async fn a_refused_get_that_another_endpoint_serves_is_no_overload_and_stays_in_its_region() {
    let busy = Same::start(BUSY).await;
    let good = Same::start(StatusCode::OK).await;
    let far = Same::start(StatusCode::OK).await;
    let near = [busy.address, good.address];
    for rig in [Rig::start(&endpoints(&near, "")), with_far(&near, &far, "")] {
        while rig.count("r", Tally::Retry) == 0 {
            assert_eq!(status(&rig, GET).await, "200");
        }
        assert_eq!(rig.count("r", Tally::Overload), 0);
    }
    assert_eq!(far.requests(), 0);
}

#[tokio::test]
async fn no_endpoint_is_asked_twice_and_neither_a_post_nor_a_429_goes_to_another() {
    let quota = StatusCode::TOO_MANY_REQUESTS;
    for (answer, request, asked) in [(BUSY, GET, 2), (BUSY, POST, 1), (quota, GET, 1)] {
        let both = [Same::start(answer).await, Same::start(answer).await];
        let rig = Rig::start(&endpoints(&both.each_ref().map(|one| one.address), ""));
        assert_eq!(status(&rig, request).await, answer.as_str());
        assert!(both.iter().all(|one| one.requests() <= 1));
        assert_eq!(both.iter().map(Same::requests).sum::<usize>(), asked);
        rig.settled(Tally::Overload).await;
    }
}

#[tokio::test]
async fn after_two_endpoints_another_region_comes_first() {
    let one = Same::start(BUSY).await;
    let two = Same::start(BUSY).await;
    let three = Same::start(BUSY).await;
    let far = Same::start(StatusCode::OK).await;
    let rig = with_far(&[one.address, two.address, three.address], &far, "");
    assert_eq!(status(&rig, GET).await, "200");
    assert_eq!(one.requests() + two.requests() + three.requests(), 2);
    assert_eq!(rig.count("r", Tally::Overload), 1);
}

#[tokio::test]
async fn refusals_are_sent_on_within_the_budget() {
    let every_other = |nth, _: &str| if nth % 2 == 0 { 503 } else { 200 };
    let both = [endpoint(every_other).await, endpoint(every_other).await];
    let rig = Rig::with_held_clock(&fleet(&both, "ejection: {consecutive_failures: 0}"));
    while rig.count("r", Tally::RetryBudget) == 0 {
        status(&rig, GET).await;
    }
    assert_eq!(rig.count("r", Tally::Retry), 30);
}

#[tokio::test]
async fn a_refused_request_does_not_go_to_an_endpoint_or_region_that_keeps_refusing() {
    let both = [Same::start(BUSY).await, Same::start(BUSY).await];
    let far = Same::start(BUSY).await;
    let rig = with_far(&both.each_ref().map(|one| one.address), &far, "");
    for _ in 0..4 {
        assert_eq!(status(&rig, GET).await, "503");
    }
    assert_eq!(rig.count("r", Tally::Retry), 2);
    assert_eq!(far.requests(), 2);
}

#[tokio::test]
async fn a_resend_after_a_failed_connection_needs_no_budget() {
    let resets = Scripted::start().await;
    let far = Same::start(StatusCode::OK).await;
    let resetting = resets.address;
    let asking = async {
        for near in [nobody(), resetting] {
            let rig = with_far(&[near], &far, "retry: {base_backoff: 1ms}");
            for _ in 0..40 {
                assert_eq!(status(&rig, GET).await, "200");
            }
        }
    };
    let resetting = async {
        loop {
            resets.accept().await.head().await;
        }
    };
    tokio::select! {
        () = asking => {}
        () = resetting => {}
    }
}
