//! Requests that the throttle does not admit while their backend answers nobody.

use std::{sync::Arc, time::Duration};

use breaker_core::admission::Shares;
use fleet_client::{
    admit::{
        recorder::Tally,
        rule::{AdmissionRule, Rule},
    },
    clock::Clock,
};
use tokio::time::sleep;

use super::{
    GET, OK,
    rig::{Rig, Scripted, Wire, within},
};

/// Sets the throttle; `None` ends it.
pub(super) fn meter(rig: &Rig, throttle: Option<f64>) {
    let rule = AdmissionRule {
        rule: Rule::Share(Shares {
            throttle,
            ..Shares::default()
        }),
        ..AdmissionRule::pass()
    };
    rig.backend("r").shared.stance.store(Arc::new(rule));
}

/// A backend whose last caller has left without an answer, and that admits nothing.
async fn stalled(settings: &str) -> (Rig, Scripted) {
    let script = Scripted::start().await;
    let rig = Rig::in_front_of(script.address, settings);
    rig.has_answered();
    let mut client = rig.client().await;
    client.write(GET).await;
    let mut upstream = script.accept().await;
    upstream.head().await;
    drop(client);
    rig.settled(Tally::ClientGone).await;
    meter(&rig, Some(0.0));
    (rig, script)
}

async fn holds(rig: &Rig, count: u32) {
    within(async {
        while rig.backend("r").shared.stall.held() != count {
            sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
}

async fn held(rig: &Rig) -> Wire {
    let mut client = rig.client().await;
    client.write(GET).await;
    holds(rig, 1).await;
    client
}

async fn is_refused(rig: &Rig) {
    let mut client = rig.client().await;
    client.write(GET).await;
    assert!(client.head().await.contains("reason=throttle"));
}

#[tokio::test]
async fn a_held_request_is_served_when_the_throttle_ends() {
    let (rig, script) = stalled("").await;
    let mut client = held(&rig).await;
    meter(&rig, None);
    let mut upstream = script.accept().await;
    upstream.head().await;
    upstream.write(OK).await;
    assert!(client.head().await.starts_with("http/1.1 200"));
    assert_eq!(rig.served(Tally::Refused), 0);
}

#[tokio::test]
async fn a_held_request_is_refused_when_the_backend_answers_and_has_no_room() {
    let (rig, _script) = stalled("").await;
    let mut client = held(&rig).await;
    rig.backend("r")
        .shared
        .stall
        .served(Clock::new().now() + Duration::from_secs(60));
    assert!(client.head().await.contains("reason=throttle"));
    assert_eq!(rig.served(Tally::Refused), 1);
}

#[tokio::test]
async fn no_more_are_held_than_may_be_in_flight_and_one_whose_caller_leaves_counts_as_refused() {
    let (rig, _script) = stalled("limits: {max_concurrency: 1}").await;
    let client = held(&rig).await;
    is_refused(&rig).await;
    drop(client);
    holds(&rig, 0).await;
    assert_eq!(rig.served(Tally::Refused), 2);
}

/// A backend that answers after a queue of so many seconds, and that admits nothing.
async fn queued(settings: &str, seconds: f64) -> (Rig, Scripted) {
    let script = Scripted::start().await;
    let rig = Rig::in_front_of(script.address, settings);
    rig.backend("r").shared.stall.set_queued(seconds);
    meter(&rig, Some(0.0));
    (rig, script)
}

#[tokio::test]
async fn beside_a_queue_a_request_is_refused_at_once_and_its_retry_waits_for_room() {
    let (rig, script) = queued("", 60.0).await;
    is_refused(&rig).await;
    let mut client = held(&rig).await;
    meter(&rig, None);
    let mut upstream = script.accept().await;
    upstream.head().await;
    upstream.write(OK).await;
    assert!(client.head().await.starts_with("http/1.1 200"));
    assert_eq!(rig.served(Tally::Refused), 1);
}

#[tokio::test]
async fn a_retry_is_refused_after_the_time_of_the_queue_and_at_once_with_a_latency_target() {
    for (settings, seconds) in [("", 0.3), ("breaker: {latency_target: 1s}", 60.0)] {
        let (rig, _script) = queued(settings, seconds).await;
        is_refused(&rig).await;
        is_refused(&rig).await;
        assert_eq!(rig.served(Tally::Refused), 2);
    }
}

#[tokio::test]
async fn nothing_is_held_with_a_latency_target_or_after_the_total_time_out() {
    for settings in ["breaker: {latency_target: 1s}", "timeouts: {total: 2s}"] {
        let (rig, _script) = stalled(settings).await;
        is_refused(&rig).await;
    }
}
