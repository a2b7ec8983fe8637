//! Tests that requests rejected by an overloaded region are sent to another region.

use std::{net::SocketAddr, time::Duration};

use agent_core::admit::{
    counts::recorder::Tally,
    routing::{RegionRouting, Strategy},
};
use fleet_rules::plan::bands::Bands;
use http::Response;

use super::{
    GET, OK,
    http2::{backend, client, full, grpc},
    rig::{Rig, Scripted, Wire, fleet, within},
};

const RETRY: &str = "retry: {}";
const POST: &str = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nhi";
const TOO_MANY: &str =
    "HTTP/1.1 429 Too Many Requests\r\nretry-after: 20\r\ncontent-length: 0\r\n\r\n";

fn two(near: SocketAddr, far: SocketAddr, settings: &str) -> Rig {
    Rig::start(&fleet(&[("near", near), ("far", far)], settings))
}

/// Reads the next request on `upstream` up to `end`, and sends `answer` as the response.
async fn answer(upstream: &mut Wire, end: &str, answer: &str) {
    upstream.until(end).await;
    upstream.write(answer).await;
}

#[tokio::test]
async fn requests_refused_by_a_region_go_to_the_next_at_once_if_they_are_repeatable() {
    const DOWN: &str = "HTTP/1.1 503 Down\r\nretry-after: 20\r\ncontent-length: 0\r\n\r\n";
    // A backoff of 10 s would make the test time out, so passing proves that the retry is
    // immediate.
    let settings = "routes: [{path_prefix: /, repeatable: true}]\n    retry: {base_backoff: 10s}";
    for (request, end) in [(GET, "\r\n\r\n"), (POST, "hi")] {
        for refusal in [TOO_MANY, DOWN] {
            let near = Scripted::start().await;
            let far = Scripted::start().await;
            let rig = two(near.address, far.address, settings);
            let mut client = rig.client().await;
            client.write(request).await;
            answer(&mut near.accept().await, end, refusal).await;
            answer(&mut far.accept().await, end, OK).await;
            assert!(client.head().await.starts_with("http/1.1 200"));
            client.until("ok").await;
            let counts = [("near", Tally::Overload), ("far", Tally::Retry)];
            assert_eq!(
                counts.map(|(region, tally)| rig.count(region, tally)),
                [1, 1]
            );
            let served = [Tally::Success, Tally::Failed];
            assert_eq!(served.map(|tally| rig.served(tally)), [1, 0]);
        }
    }
}

#[tokio::test]
async fn a_region_that_refused_is_not_asked_again_and_the_last_refusal_is_the_answer() {
    let near = Scripted::start().await;
    let far = Scripted::start().await;
    let rig = two(near.address, far.address, RETRY);
    let mut client = rig.client().await;
    client.write(GET).await;
    answer(&mut near.accept().await, "\r\n\r\n", TOO_MANY).await;
    let last = TOO_MANY.replace("20", "7");
    answer(&mut far.accept().await, "\r\n\r\n", &last).await;
    let head = client.head().await;
    assert!(
        head.starts_with("http/1.1 429") && head.contains("retry-after: 7"),
        "{head}"
    );
    let wanted = ["near", "far"].map(|region| rig.count(region, Tally::Demand));
    assert_eq!(wanted, [1, 1]);
}

#[tokio::test]
async fn a_post_goes_elsewhere_only_if_nothing_was_done() {
    let near = Scripted::start().await;
    let far = Scripted::start().await;
    for settings in [RETRY, "protocol: http1\n    retry: {}"] {
        let rig = two(near.address, far.address, settings);
        let mut client = rig.client().await;
        client.write(POST).await;
        let bad = "HTTP/1.1 502 Bad\r\ncontent-length: 0\r\n\r\n";
        answer(&mut near.accept().await, "hi", bad).await;
        assert!(client.head().await.starts_with("http/1.1 502"));
        assert_eq!(rig.count("far", Tally::Retry), 0);
    }
}

#[tokio::test]
async fn by_default_only_a_request_that_is_kept_anyway_goes_elsewhere() {
    let near = Scripted::start().await;
    let far = Scripted::start().await;
    let rig = two(near.address, far.address, "");
    let mut client = rig.client().await;
    client.write(GET).await;
    let mut upstream = near.accept().await;
    answer(&mut upstream, "\r\n\r\n", OK).await;
    client.until("ok").await;
    client.write(GET).await;
    answer(&mut upstream, "\r\n\r\n", TOO_MANY).await;
    answer(&mut far.accept().await, "\r\n\r\n", OK).await;
    client.until("ok").await;
    client.write(POST).await;
    answer(&mut upstream, "hi", TOO_MANY).await;
    assert!(client.head().await.starts_with("http/1.1 429"));
}

#[tokio::test]
async fn a_file_that_wants_no_retries_gets_none() {
    let near = Scripted::start().await;
    let far = Scripted::start().await;
    let rig = two(near.address, far.address, "retry: {max_retries: 0}");
    let mut client = rig.client().await;
    let mut upstream = None;
    for _ in 0..2 {
        client.write(GET).await;
        if upstream.is_none() {
            upstream = Some(near.accept().await);
        }
        let upstream = upstream.as_mut().expect("it is there");
        answer(upstream, "\r\n\r\n", TOO_MANY).await;
        assert!(client.head().await.starts_with("http/1.1 429"));
    }
}

#[tokio::test]
async fn a_region_that_refuses_for_a_second_is_left_alone_where_another_has_room() {
    let near = Scripted::start().await;
    let far = Scripted::start().await;
    let rig = two(near.address, far.address, RETRY);
    let mut client = rig.client().await;
    let mut first = None;
    let mut second = None;
    for turn in 0..5 {
        client.write(GET).await;
        if turn < 3 {
            if first.is_none() {
                first = Some(near.accept().await);
            }
            answer(first.as_mut().expect("near"), "\r\n\r\n", TOO_MANY).await;
            // Spread the three consecutive rejections over more than a second.
            tokio::time::sleep(Duration::from_millis(510)).await;
        }
        if second.is_none() {
            second = Some(far.accept().await);
        }
        answer(second.as_mut().expect("far"), "\r\n\r\n", OK).await;
        client.until("ok").await;
    }
    assert_eq!(rig.count("near", Tally::Demand), 3);
    // If no other region has spare capacity, the request still goes to the overloaded region.
    let full = |way: &mut RegionRouting| {
        way.course = Strategy::Planned(Bands::new([(1.0, 0.0), (0.0, 0.0)]));
    };
    rig.steer(|_, way| full(way));
    client.write(GET).await;
    answer(first.as_mut().expect("near"), "\r\n\r\n", OK).await;
    client.until("ok").await;
}

#[tokio::test]
async fn a_call_goes_elsewhere_after_a_pushback_unless_that_forbids_it() {
    for (pushback, status) in [("2000", "0"), ("-1", "14")] {
        let near = backend(move |_| async move {
            let response = Response::builder().header("content-type", "application/grpc");
            let response = response.header("grpc-status", "14");
            let response = response.header("grpc-retry-pushback-ms", pushback);
            response.body(full("")).expect("a response")
        });
        let far = backend(|_| async {
            let response = Response::builder().header("grpc-status", "0");
            response.body(full("")).expect("a response")
        });
        let settings = "retry: {grpc_codes: [UNAVAILABLE]}\n    failover: {interchangeable: true}";
        let rig = two(near.await, far.await, settings);
        let mut client = client(rig.address).await;
        let response = within(client.send_request(grpc(full("?")))).await;
        let response = response.expect("an answer");
        assert_eq!(response.headers()["grpc-status"], status, "{pushback}");
    }
}
