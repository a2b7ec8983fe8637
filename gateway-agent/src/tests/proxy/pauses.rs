//! Tests of long-running responses: which timeouts end them, and whether the client or the backend
//! is blamed.

use std::{sync::Arc, time::Duration};

use agent_core::admit::counts::recorder::Tally;
use arc_swap::ArcSwap;
use fleet_config::HostLimits;

use super::{
    GET,
    rig::{Rig, Scripted, Wire, fleet, local},
};
use crate::{config::host::Host, core::Edge};

const CHUNKED: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n";
const SIZED: &str = "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nok";

/// Starts an agent in front of region `r`, with a body idle timeout of 100 ms.
fn rig(backend: &Scripted, set_by_file: bool) -> Rig {
    let limits = HostLimits {
        body_idle_timeout: Duration::from_millis(100),
        body_idle_ends_streams: set_by_file,
        ..HostLimits::default()
    };
    let host = Host {
        limits,
        ..Host::default()
    };
    let edge = Edge {
        host: Arc::new(ArcSwap::from_pointee(host)),
        ..Edge::default()
    };
    let rig = Rig::on(&[local()], &edge);
    rig.configure(&fleet(&[("r", backend.address)], ""));
    rig
}

#[tokio::test]
async fn a_body_that_owes_something_is_ended_where_one_without_a_length_may_pause() {
    let backend = Scripted::start().await;
    let rig = rig(&backend, false);
    let mut watch = rig.client().await;
    watch.write(GET).await;
    let mut events = backend.accept().await;
    events.head().await;
    events.write(CHUNKED).await;
    watch.until("ok\r\n").await;
    // Let a later response time out, which shows that the event stream has paused for longer than
    // the body timeout.
    let mut later = rig.client().await;
    later.write(GET).await;
    let mut upstream = backend.accept().await;
    upstream.head().await;
    upstream.write(SIZED).await;
    assert!(later.rest().await.ends_with("ok"));
    assert_eq!(rig.count("r", Tally::Timeout), 1, "the later one");
    events.write("5\r\nevent\r\n0\r\n\r\n").await;
    watch.until("event\r\n0\r\n\r\n").await;
    assert_eq!(rig.count("r", Tally::Success), 1);
}

#[tokio::test]
async fn a_file_that_sets_the_idle_time_means_streams_too_and_that_is_no_failure() {
    let backend = Scripted::start().await;
    let rig = rig(&backend, true);
    let mut watch = rig.client().await;
    watch.write(GET).await;
    let mut events = backend.accept().await;
    events.head().await;
    events.write(CHUNKED).await;
    assert!(watch.rest().await.ends_with("ok\r\n"));
    rig.settled(Tally::ClientGone).await;
}

/// Starts an agent whose clock stands still.
async fn held(settings: &str) -> (Rig, Scripted) {
    let backend = Scripted::start().await;
    let rig = Rig::with_held_clock(&fleet(&[("r", backend.address)], settings));
    (rig, backend)
}

/// Sends a request, and waits until the client has the beginning of `response`.
async fn begun(rig: &Rig, backend: &Scripted, response: &str) -> (Wire, Wire) {
    let mut client = rig.client().await;
    client.write(GET).await;
    let mut upstream = backend.accept().await;
    upstream.head().await;
    let response = response.replacen("\r\n", "\r\nconnection: close\r\n", 1);
    upstream.write(&response).await;
    client.until("\nok").await;
    (client, upstream)
}

/// Lets the backend finish three responses that begin like `response`.
async fn teach(rig: &Rig, backend: &Scripted, response: &str) {
    for served in 1..=3 {
        let (_client, mut upstream) = begun(rig, backend, response).await;
        upstream.write("0\r\n\r\n").await;
        rig.counted("r", Tally::Success, served).await;
    }
}

#[tokio::test]
async fn a_total_that_a_file_sets_ends_a_body_that_comes_on_and_that_is_no_failure() {
    // A stream that has delivered messages has been served.
    for (response, more, tally) in [
        (CHUNKED, "1\r\n!\r\n", Tally::Success),
        (SIZED, "!", Tally::ClientGone),
    ] {
        let (rig, backend) = held("timeouts: {total: 3s}").await;
        let (mut client, mut upstream) = begun(&rig, &backend, response).await;
        for _ in 0..3 {
            rig.advance(Duration::from_millis(600)).await;
            upstream.write(more).await;
            client.until("!").await;
        }
        rig.while_time_passes(client.rest()).await;
        rig.settled(tally).await;
    }
}

#[tokio::test]
async fn a_silent_body_fails_under_a_short_total_if_such_bodies_end_quickly() {
    let download = SIZED.replace('9', "9000000");
    for (response, is_taught, tally) in [
        (SIZED, false, Tally::Timeout),
        (CHUNKED, true, Tally::Timeout),
        (CHUNKED, false, Tally::ClientGone),
        (&download, false, Tally::ClientGone),
    ] {
        let (rig, backend) = held("timeouts: {total: 100ms}").await;
        if is_taught {
            teach(&rig, &backend, response).await;
        }
        let (mut client, _upstream) = begun(&rig, &backend, response).await;
        rig.while_time_passes(client.rest()).await;
        rig.counted("r", tally, 1).await;
    }
}

#[tokio::test]
async fn a_client_that_gives_up_shows_a_stall_unless_such_bodies_pause() {
    let (rig, backend) = held("").await;
    teach(&rig, &backend, CHUNKED).await;
    let pause = Duration::from_secs(2);
    let (stalled, _upstream) = begun(&rig, &backend, SIZED).await;
    let (left, _other) = begun(&rig, &backend, CHUNKED).await;
    let (mut poll, mut events) = begun(&rig, &backend, CHUNKED).await;
    rig.advance(pause).await;
    drop(stalled);
    rig.counted("r", Tally::Timeout, 1).await;
    events.write("1\r\n!\r\n").await;
    poll.until("!").await;
    drop(left);
    rig.counted("r", Tally::ClientGone, 1).await;
}

#[tokio::test]
async fn a_silent_event_stream_counts_against_nobody_even_if_others_ended_quickly() {
    let events = CHUNKED.replacen("\r\n", "\r\ncontent-type: text/event-stream\r\n", 1);
    let (rig, backend) = held("").await;
    teach(&rig, &backend, &events).await;
    let (client, _upstream) = begun(&rig, &backend, &events).await;
    rig.advance(Duration::from_secs(2)).await;
    drop(client);
    rig.counted("r", Tally::ClientGone, 1).await;
}

#[tokio::test]
async fn the_client_gets_the_headers_of_a_response_that_breaks_off_at_once() {
    for rest in [
        "content-length: 9\r\n\r\n",
        "transfer-encoding: chunked\r\n\r\nx\r\n",
    ] {
        let (_rig, mut client, mut upstream) = Rig::with_request("", GET).await;
        upstream.write(&format!("HTTP/1.1 200 OK\r\n{rest}")).await;
        drop(upstream);
        let received = client.rest().await.to_lowercase();
        assert!(received.starts_with("http/1.1 200"), "{received}");
        assert!(!received.ends_with("\r\n0\r\n\r\n"), "{received}");
    }
}
