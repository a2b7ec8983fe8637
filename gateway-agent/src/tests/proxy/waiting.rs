//! Requests that wait for a connection: while an instance restarts, and while packets are lost.

use std::{net::SocketAddr, time::Duration};

use fleet_client::admit::{recorder::Tally, refusal::RefusalReason};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use super::{
    GET, OK,
    rig::{Rig, Wire, local, within},
};

const POST: &str = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nhi";

/// A port that refuses connections until it listens.
fn restarting() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(local()).expect("a port");
    let address = socket.local_addr().expect("an address");
    (socket, address)
}

/// A port whose backlog is full, so that packets to it are lost, and what fills it.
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
        rig.refuse("r", RefusalReason::Open, Duration::MAX);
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
    let rig = Rig::in_front_of(address, "timeouts: {wait_for_endpoint: 400ms}");
    assert!(post(&rig).await.head().await.starts_with("http/1.1 502"));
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
