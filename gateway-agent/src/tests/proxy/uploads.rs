//! Tests of uploads to which the backend responds before it has read the whole body.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use fleet_config::HostLimits;
use http_body_util::BodyExt;

use super::{
    GET, OK,
    hostile::raw_h2::{
        DATA, END_HEADERS, END_STREAM, HEADERS, PING, RST_STREAM, RawH2, frame, request,
    },
    http2,
    rig::{Rig, Scripted, fleet, within},
};
use crate::{config::host::Host, core::Edge};

/// A body length above the size that the agent buffers before it forwards a request.
const LENGTH: usize = 100_000;

/// Body content that looks like a request, to detect a body being parsed as one.
const DECOY: &str = "GET /decoy HTTP/1.1\r\nhost: a\r\n\r\n";

fn post() -> String {
    format!("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: {LENGTH}\r\n\r\n")
}

/// A short header and keep-alive timeout, so that an upload outlasts both.
const SOON: Duration = Duration::from_millis(200);

#[tokio::test]
async fn an_upload_that_goes_on_after_its_answer_is_no_new_request() {
    let backend = Scripted::start().await;
    let host = Host {
        limits: HostLimits {
            header_read_timeout: SOON,
            keep_alive_timeout: SOON,
            ..HostLimits::default()
        },
        ..Host::default()
    };
    let edge = Edge {
        host: Arc::new(ArcSwap::from_pointee(host)),
        ..Edge::default()
    };
    let rig = Rig::held(&edge);
    rig.configure(&fleet(&[("r", backend.address)], ""));
    let mut client = rig.client().await;
    client.write(&post()).await;
    let mut upstream = backend.accept().await;
    upstream.head().await;
    upstream.write(OK).await;
    client.until("ok").await;
    let parts = 20;
    for _ in 0..parts {
        rig.advance(SOON / 5).await;
        client.write(DECOY).await;
        assert_eq!(upstream.until("\r\n\r\n").await, DECOY);
    }
    let rest = LENGTH - parts * DECOY.len();
    client.write_bytes(&vec![b'x'; rest]).await;
    upstream.take(rest).await;
    client.write(GET).await;
    let mut next = rig.while_time_passes(backend.accept()).await;
    next.head().await;
    next.write(OK).await;
    client.until("ok").await;
}

#[tokio::test]
async fn a_backend_that_answers_early_has_all_of_the_upload() {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, "");
    let mut client = rig.client().await;
    client.write(&post()).await;
    let mut upstream = backend.accept().await;
    upstream.head().await;
    upstream.write(OK).await;
    client.until("ok").await;
    client.write_bytes(&vec![b'x'; LENGTH]).await;
    // Once the next request is forwarded, the agent has finished with the upload.
    client.write(GET).await;
    backend.accept().await.head().await;
    upstream.take(LENGTH).await;
    assert_eq!(upstream.rest().await, "");
}

/// Starts a backend that responds as soon as it has the headers, and closes with most of the upload
/// unread.
async fn strict() -> SocketAddr {
    let backend = Scripted::start().await;
    let address = backend.address;
    tokio::spawn(async move {
        loop {
            let mut upstream = backend.accept().await;
            upstream.head().await;
            let no = "HTTP/1.1 413 Too Large\r\ncontent-length: 3\r\nconnection: close\r\n\r\nbig";
            upstream.write(no).await;
        }
    });
    address
}

#[tokio::test]
async fn the_answer_of_a_backend_that_closes_in_the_middle_of_an_upload_arrives() {
    const LONG: usize = 4 << 20;
    let rig = Rig::in_front_of(strict().await, "");
    for _ in 0..10 {
        let mut client = rig.client().await;
        let head = format!("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: {LONG}\r\n\r\n");
        client.write(&head).await;
        client.write_bytes(&vec![b'x'; LONG]).await;
        let head = client.head().await;
        assert!(head.starts_with("http/1.1 413"), "{head}");
        client.until("big").await;
    }
    let mut client = http2::client(rig.address).await;
    for _ in 0..10 {
        let body = http_body_util::Full::from(vec![b'x'; LONG]).boxed();
        let request = http::Request::post("http://a/")
            .body(body)
            .expect("a request");
        let response = within(client.send_request(request))
            .await
            .expect("an answer");
        assert_eq!(response.status(), 413);
        let body = within(response.into_body().collect())
            .await
            .expect("a body");
        assert_eq!(body.to_bytes(), "big");
    }
}

/// The stream must also stay open after a response that the agent generates, because a client that
/// is still sending would report that it got no response.
#[tokio::test]
async fn a_stream_is_not_reset_behind_an_answer_while_its_client_still_sends() {
    let rig = Rig::in_front_of(strict().await, "routes: [{path_prefix: /known}]");
    for path in ["/known", "/unknown"] {
        let mut client = RawH2::connect(rig.address, &[]).await;
        let stream = client.stream();
        let post = frame(HEADERS, END_HEADERS, stream, &request("POST", path));
        let mut part = frame(DATA, 0, stream, &[b'x'; 1000]);
        client.send(&[post, part.clone()].concat()).await;
        let answer = client.until_end_of(stream).await;
        let last = answer.last().expect("an answer");
        assert_eq!((last.kind, last.flags & END_STREAM), (DATA, END_STREAM));
        for _ in 0..50 {
            assert!(client.send(&part).await);
        }
        part[4] = END_STREAM;
        client.send(&part).await;
        client.send(&frame(PING, 0, 0, &[7; 8])).await;
        loop {
            let next = client.frame().await.expect("it is open");
            assert_ne!(next.kind, RST_STREAM, "{path}");
            if next.kind == PING {
                break;
            }
        }
    }
}

#[tokio::test]
async fn a_client_that_sends_more_than_is_wanted_gets_the_answer_all_the_same() {
    const LONG: usize = 20 << 20;
    let backend = Scripted::start().await;
    let routes = "routes: [{path_prefix: /, max_request_bytes: 1000000}]";
    let rig = Rig::in_front_of(backend.address, routes);
    // The agent rejects the first upload, and the backend rejects the second.
    for (length, expected) in [(LONG, "413"), (900_000, "401")] {
        let mut client = rig.client().await;
        let head = format!("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n");
        client.write(&head).await;
        if expected == "401" {
            let mut upstream = backend.accept().await;
            upstream.head().await;
            let no = "HTTP/1.1 401 Unauthorized\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
            upstream.write(no).await;
        }
        // The client sends the whole body before it reads the response.
        client.write_bytes(&vec![b'x'; length]).await;
        let head = client.head().await;
        assert!(head.starts_with(&format!("http/1.1 {expected}")), "{head}");
    }
}
