//! Tests who is blamed for an expired deadline. A client deadline shorter than the baseline latency
//! does not count against the backend.

use std::time::Duration;

use agent_core::admit::counts::recorder::Tally;
use http::{Request, Response};
use hyper::{body::Incoming, client::conn::http2::SendRequest};

use super::{
    http2::{Sent, backend, client, full, grpc},
    rig::{Rig, fleet, within},
};
use crate::core::Edge;

/// Starts an agent whose backend waits for the milliseconds in the request's `x-takes` header, then
/// responds with the gRPC status in `x-status`. The backend waits on the agent's held clock, so the
/// speed of the machine does not change the baseline latency.
async fn start() -> (Rig, SendRequest<Sent>) {
    let rig = Rig::held(&Edge::default());
    let clock = rig.clock();
    let address = backend(move |request: Request<Incoming>| {
        let clock = clock.clone();
        async move {
            let takes = request.headers()["x-takes"].to_str().expect("text");
            let takes = Duration::from_millis(takes.parse().expect("a number"));
            clock.sleep(takes).await;
            let status = &request.headers()["x-status"];
            let response = Response::builder().header("grpc-status", status);
            response.body(full("")).expect("a response")
        }
    })
    .await;
    rig.configure(&fleet(&[("r", address)], ""));
    let client = client(rig.address).await;
    (rig, client)
}

const FOR_EVER: u64 = 3_600_000;

fn request(takes: u64, deadline: u64, status: u16) -> Request<Sent> {
    let mut request = grpc(full("?"));
    let deadline = format!("{deadline}m").parse().expect("a value");
    request.headers_mut().insert("grpc-timeout", deadline);
    request.headers_mut().insert("x-takes", takes.into());
    request.headers_mut().insert("x-status", status.into());
    request
}

/// Makes a call and returns its gRPC status. `takes` and `deadline` are in milliseconds.
async fn call(rig: &Rig, client: &mut SendRequest<Sent>, takes: u64, deadline: u64) -> String {
    let response = within(client.send_request(request(takes, deadline, 0)));
    let response = rig.while_time_passes(response).await;
    let status = response.expect("an answer").headers()["grpc-status"].clone();
    rig.collect();
    status.to_str().expect("text").to_owned()
}

#[tokio::test]
async fn a_deadline_below_the_usual_latency_is_no_evidence_and_one_above_it_is() {
    let (rig, mut client) = start().await;
    assert_eq!(call(&rig, &mut client, 100, FOR_EVER).await, "0");
    assert_eq!(call(&rig, &mut client, FOR_EVER, 20).await, "4");
    let counts = || [Tally::ClientGone, Tally::Timeout].map(|tally| rig.count("r", tally));
    assert_eq!(counts(), [1, 0]);
    assert_eq!(call(&rig, &mut client, FOR_EVER, 700).await, "4");
    assert_eq!(counts(), [1, 1]);
}

#[tokio::test]
async fn without_a_usual_latency_a_deadline_counts_from_a_second_on() {
    let (rig, mut client) = start().await;
    for (deadline, timeouts) in [(20, 0), (1200, 1)] {
        assert_eq!(call(&rig, &mut client, FOR_EVER, deadline).await, "4");
        assert_eq!(rig.count("r", Tally::Timeout), timeouts, "{deadline}");
    }
}

#[tokio::test]
async fn a_backend_that_gives_up_at_a_short_deadline_has_not_failed() {
    let (rig, mut client) = start().await;
    assert_eq!(call(&rig, &mut client, 500, FOR_EVER).await, "0");
    let answer = within(client.send_request(request(160, 200, 4)));
    let answer = rig.while_time_passes(answer).await;
    assert_eq!(answer.expect("an answer").headers()["grpc-status"], "4");
    rig.counted("r", Tally::ClientGone, 1).await;
    assert_eq!(rig.count("r", Tally::Grpc), 0);
}

#[tokio::test]
async fn a_caller_that_cancels_at_its_deadline_shows_a_hang_as_our_timer_would() {
    let (rig, mut client) = start().await;
    assert_eq!(call(&rig, &mut client, 10, FOR_EVER).await, "0");
    let hanging = client.send_request(request(FOR_EVER, 800, 0));
    rig.in_flight(1).await;
    rig.advance(Duration::from_millis(700)).await;
    drop(hanging);
    rig.while_time_passes(rig.counted("r", Tally::Timeout, 1))
        .await;
}

#[tokio::test]
async fn a_call_whose_deadline_is_too_short_leaves_the_trial_to_another() {
    let (rig, mut client) = start().await;
    assert_eq!(call(&rig, &mut client, 100, FOR_EVER).await, "0");
    let lease = rig.grant_trial("r");
    assert_eq!(call(&rig, &mut client, 0, 50).await, "14");
    assert!(lease.is_free());
    assert_eq!(call(&rig, &mut client, 0, FOR_EVER).await, "0");
    assert!(!lease.is_free());
}
