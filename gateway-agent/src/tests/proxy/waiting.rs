//! Tests of requests that wait for a backend connection while an instance restarts or packets are
//! lost.

use std::{net::SocketAddr, time::Duration};

use agent_core::admit::{counts::recorder::Tally, rejection::RejectionReason};
use fleet_config::HostConfig;
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use super::{
    GET, OK,
    rig::{Rig, Scripted, Wire, fleet, local, within},
};

const POST: &str = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nhi";

/// Returns a bound socket and its address. Connections are refused until the socket starts
/// listening.
fn restarting() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(local()).expect("a port");
    let address = socket.local_addr().expect("an address");
    (socket, address)
}

/// Returns a listener that drops connection attempts because its backlog is full, with its address
/// and the connection that fills the backlog.
async fn black_hole() -> (TcpListener, SocketAddr, TcpStream) {
    let (socket, address) = restarting();
    let listener = socket.listen(0).expect("it listens");
    let filler = TcpStream::connect(address).await.expect("room for one");
    (listener, address, filler)
}

async fn accept(listener: &TcpListener) -> Wire {
    Wire(within(listener.accept()).await.expect("a connection").0)
}

/// Sends a POST, and waits until its first attempt has failed.
async fn post(rig: &Rig) -> Wire {
    let mut client = rig.client().await;
    client.write(POST).await;
    rig.counted("r", Tally::Waited, 1).await;
    client
}

async fn is_served(rig: &Rig, listener: &TcpListener, mut client: Wire) {
    let mut upstream = accept(listener).await;
    upstream.until("hi").await;
    upstream.write(OK).await;
    assert!(client.head().await.starts_with("http/1.1 200"));
    rig.settled(Tally::Success).await;
}

#[tokio::test]
async fn a_post_waits_for_an_instance_that_restarts_whatever_the_breaker_does_meanwhile() {
    for retry in ["", "retry: {max_retries: 0}", "retry: {base_backoff: 10s}"] {
        let (socket, address) = restarting();
        let settings = format!("timeouts: {{wait_for_endpoint: 1m}}\n    {retry}");
        let rig = Rig::in_front_of(address, &settings);
        let client = post(&rig).await;
        rig.refuse("r", RejectionReason::Open, Duration::MAX);
        is_served(&rig, &socket.listen(8).expect("it listens"), client).await;
    }
}

#[tokio::test]
async fn a_retry_that_waits_for_the_only_instance_is_no_failure_yet() {
    let (socket, address) = restarting();
    let rig = Rig::in_front_of(address, "retry: {max_retries: 10, base_backoff: 100ms}");
    let client = post(&rig).await;
    is_served(&rig, &socket.listen(8).expect("it listens"), client).await;
}

#[tokio::test]
async fn a_wait_in_vain_is_one_failure() {
    let (_socket, address) = restarting();
    let settings = "timeouts: {wait_for_endpoint: 400ms}";
    let rig = Rig::with_held_clock(&fleet(&[("r", address)], settings));
    let mut client = rig.while_time_passes(post(&rig)).await;
    let head = rig.while_time_passes(client.head()).await;
    assert!(head.starts_with("http/1.1 502"), "{head}");
    rig.settled(Tally::Connect).await;
}

#[tokio::test]
async fn no_more_wait_than_may_be_in_flight_and_a_caller_that_leaves_is_a_failure() {
    let (_socket, address) = restarting();
    let settings = "timeouts: {wait_for_endpoint: 1m}\n    limits: {max_concurrency: 1}";
    let rig = Rig::in_front_of(address, settings);
    let waits = post(&rig).await;
    let mut client = rig.client().await;
    client.write(GET).await;
    assert!(client.head().await.contains("reason=limit"));
    drop(waits);
    rig.settled(Tally::Connect).await;
}

#[tokio::test]
async fn lost_packets_do_not_end_a_request_that_has_nowhere_else_to_go() {
    let (listener, address, _filler) = black_hole().await;
    let rig = Rig::in_front_of(address, "");
    let client = post(&rig).await;
    accept(&listener).await;
    is_served(&rig, &listener, client).await;
}

#[tokio::test]
async fn a_time_for_connections_that_the_file_sets_is_obeyed() {
    let (_listener, address, _filler) = black_hole().await;
    for key in ["connect", "per_try"] {
        let rig = Rig::in_front_of(address, &format!("timeouts: {{{key}: 50ms}}"));
        assert!(post(&rig).await.head().await.starts_with("http/1.1 504"));
        rig.settled(Tally::Connect).await;
    }
}

#[tokio::test]
async fn a_caller_that_leaves_while_packets_are_lost_is_no_failure() {
    let (_listener, address, _filler) = black_hole().await;
    let rig = Rig::in_front_of(address, "");
    rig.has_answered();
    drop(post(&rig).await);
    rig.settled(Tally::ClientGone).await;
}

/// Settings under which one request waits for a connection, and further requests queue for its
/// concurrency slot.
const BOTH_WAITS: &str = "timeouts: {wait_for_endpoint: 1m}\n    limits: {max_concurrency: 1, max_queue: 9, queue_timeout: 10s}";

#[tokio::test]
async fn a_waiting_request_ends_when_its_caller_closes_behind_an_unread_body() {
    let body = "x".repeat(0x8000);
    for framed in [
        format!("content-length: {}\r\n\r\n{body}", body.len()),
        format!("transfer-encoding: chunked\r\n\r\n8000\r\n{body}\r\n0\r\n\r\n"),
    ] {
        let (_socket, address) = restarting();
        let rig = Rig::in_front_of(address, BOTH_WAITS);
        let request = format!("POST / HTTP/1.1\r\nhost: a\r\n{framed}");
        let mut first = rig.client().await;
        let mut second = rig.client().await;
        first.write(&request).await;
        rig.in_flight(1).await;
        second.write(&request).await;
        rig.queued(1).await;
        second.close().await;
        rig.queued(0).await;
        first.close().await;
        rig.in_flight(0).await;
    }
}

#[tokio::test]
async fn a_waiting_request_is_not_sent_to_a_backend_that_was_forced_open() {
    let (socket, address) = restarting();
    let rig = Rig::in_front_of(address, BOTH_WAITS);
    let mut client = post(&rig).await;
    rig.refuse("r", RejectionReason::Override, Duration::ZERO);
    let _listener = socket.listen(8).expect("it listens");
    let head = client.head().await;
    assert!(
        head.starts_with("http/1.1 503") && head.contains("reason=override"),
        "{head}"
    );
}

#[tokio::test]
async fn a_request_that_waits_for_a_region_that_is_forced_open_goes_to_another() {
    let (_socket, address) = restarting();
    let far = Scripted::start().await;
    let settings = format!("{BOTH_WAITS}\n    retry: {{base_backoff: 1ms}}");
    let rig = Rig::start(&fleet(&[("r", address), ("far", far.address)], &settings));
    let admits = rig.backend("far").shared.stance.load_full();
    rig.refuse("far", RejectionReason::Open, Duration::MAX);
    let _client = post(&rig).await;
    rig.counted("r", Tally::RetryRefused, 1).await;
    rig.backend("far").shared.stance.store(admits);
    rig.refuse("r", RejectionReason::Override, Duration::ZERO);
    far.accept().await.until("hi").await;
}

#[tokio::test]
async fn requests_that_still_wait_at_the_end_of_a_drain_get_503() {
    let (_socket, address) = restarting();
    let rig = Rig::with_host(
        HostConfig::parse("limits: {drain_timeout: 2s}", "host").expect("it is valid"),
    );
    rig.configure(&fleet(&[("r", address)], BOTH_WAITS));
    let clients = [post(&rig).await, post(&rig).await];
    rig.queued(1).await;
    rig.drain();
    for mut client in clients {
        let head = client.head().await;
        assert!(
            head.starts_with("http/1.1 503") && head.contains("reason=shutting_down"),
            "{head}"
        );
    }
}

#[tokio::test]
async fn an_upload_whose_close_is_hidden_while_it_waits_does_not_arrive_whole() {
    const BYTES: usize = 400_000;
    let (socket, address) = restarting();
    let rig = Rig::start(&fleet(&[("r", address)], BOTH_WAITS));
    let mut client = rig.client().await;
    socket2::SockRef::from(&client.0)
        .set_send_buffer_size(BYTES)
        .expect("a socket");
    client
        .write(&format!(
            "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: {BYTES}\r\n\r\n{}",
            "x".repeat(BYTES)
        ))
        .await;
    client.end().await;
    rig.counted("r", Tally::Waited, 1).await;
    let listener = socket.listen(8).expect("it listens");
    let arrived = async {
        tokio::select! {
            biased;
            mut upstream = accept(&listener) => upstream.rest().await.len(),
            // With a larger socket buffer, the agent sees the close immediately and forwards
            // nothing.
            () = rig.in_flight(0) => 0,
        }
    };
    assert!(arrived.await < BYTES);
}
