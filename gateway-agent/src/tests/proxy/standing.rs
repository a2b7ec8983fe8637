//! Tests that stalled clients are evicted when a backend has no concurrency slot or connection left
//! for other requests.

use std::{net::SocketAddr, time::Duration};

use agent_core::admit::counts::recorder::Tally;
use bytes::Bytes;
use futures_util::stream;
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper::{
    body::Incoming,
    client::conn::http2::{Builder, SendRequest},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{net::TcpStream, sync::mpsc, time::Instant};

use super::{
    GET, OK,
    http2::{self, Sent, full},
    rig::{Rig, Scripted, Wire, within},
};

const LONG: &str = "HTTP/1.1 200 OK\r\ncontent-length: 1000000000\r\n\r\n";

const SHORT: &str = "GET /short HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";

/// Runs `test` twice: with a limit of one concurrent request, and with a limit of one connection.
async fn with_one(test: impl AsyncFn(&'static str)) {
    tokio::join!(
        test("limits: {max_concurrency: 1}"),
        test("limits: {max_connections: 1}")
    );
}

/// Repeats a request until a stalled client has been evicted. The request is rejected during that
/// client's grace period.
async fn ask_until_there_is_room(rig: &Rig, backend: &Scripted) {
    let mut refused = 0;
    let (mut client, mut upstream) = within(async {
        loop {
            let mut client = rig.client().await;
            client.write(GET).await;
            tokio::select! {
                upstream = backend.accept() => return (client, upstream),
                head = client.head() => {
                    assert!(head.contains("reason=limit"), "{head}");
                    refused += 1;
                }
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    upstream.head().await;
    upstream.write(OK).await;
    client.until("ok").await;
    assert!(refused > 0, "it had a moment to go on");
    assert_eq!(rig.served(Tally::Refused), refused);
}

#[tokio::test]
async fn a_client_that_takes_nothing_of_a_long_response() {
    with_one(async |settings| {
        let backend = Scripted::start().await;
        let rig = Rig::in_front_of(backend.address, settings);
        let mut slow = rig.client().await;
        slow.write(GET).await;
        let mut upstream = backend.accept().await;
        upstream.head().await;
        upstream.write(LONG).await;
        slow.until("1000000000").await;
        upstream.write_until_stuck().await;
        ask_until_there_is_room(&rig, &backend).await;
        upstream.write_until_closed("more").await;
        rig.in_flight(0).await;
        assert_eq!(rig.count("r", Tally::Evicted), 1);
        assert_eq!(rig.count("r", Tally::Reset), 0);
    })
    .await;
}

/// Connects an HTTP/2 client whose streams have a flow-control window of zero.
async fn without_a_window(address: SocketAddr) -> SendRequest<Sent> {
    let stream = TcpStream::connect(address).await.expect("someone listens");
    let mut builder = Builder::new(TokioExecutor::new());
    builder.initial_stream_window_size(0);
    let (sender, connection) = builder
        .handshake(TokioIo::new(stream))
        .await
        .expect("HTTP/2");
    tokio::spawn(connection);
    sender
}

fn get() -> Request<Sent> {
    let request = Request::get("http://a/").body(full(""));
    request.expect("a request")
}

#[tokio::test]
async fn a_client_without_a_window_for_the_response() {
    with_one(async |settings| {
        let backend = Scripted::start().await;
        let rig = Rig::in_front_of(backend.address, settings);
        let mut slow = without_a_window(rig.address).await;
        let answer = tokio::spawn(slow.send_request(get()));
        let mut upstream = backend.accept().await;
        upstream.head().await;
        upstream.write(LONG).await;
        upstream.write("a little").await;
        let _response = within(answer).await.expect("no panic").expect("an answer");
        ask_until_there_is_room(&rig, &backend).await;
        upstream.write_until_closed("more").await;
    })
    .await;
}

/// Returns an endless body that produces a chunk every 10 ms.
fn endless() -> Sent {
    let more = stream::unfold((), async |()| {
        tokio::time::sleep(Duration::from_millis(10)).await;
        Some((Ok(Frame::data(Bytes::from_static(b"more"))), ()))
    });
    BodyExt::boxed(StreamBody::new(more))
}

/// An evicted request's slot goes to another request, so all of the evicted request must stop,
/// including its upload.
#[tokio::test]
async fn a_client_without_a_window_for_an_http_2_backend() {
    let (ended, mut uploads) = mpsc::channel(1);
    let address = http2::backend(move |request: Request<Incoming>| {
        let ended = ended.clone();
        async move {
            if request.uri().path() != "/" {
                return Response::new(full("ok"));
            }
            tokio::spawn(async move {
                let mut upload = request.into_body();
                while let Some(Ok(_)) = upload.frame().await {}
                ended.send(()).await
            });
            Response::new(endless())
        }
    })
    .await;
    let settings = "limits: {max_concurrency: 1}\n    protocol: http2";
    let rig = Rig::in_front_of(address, settings);
    let mut slow = without_a_window(rig.address).await;
    let request = Request::post("http://a/").body(endless());
    let sent = slow.send_request(request.expect("a request"));
    let _response = within(sent).await.expect("an answer");
    within(async {
        while !rig.ask(SHORT).await.ends_with("ok") {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    within(uploads.recv()).await.expect("its upload ended");
}

async fn begin_upload(rig: &Rig, backend: &Scripted) -> (Wire, Wire) {
    let mut slow = rig.client().await;
    let head = "POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n1\r\nx\r\n";
    slow.write(head).await;
    let mut upstream = backend.accept().await;
    upstream.head().await;
    (slow, upstream)
}

#[tokio::test]
async fn a_client_that_sends_nothing_more_of_a_body() {
    with_one(async |settings| {
        let backend = Scripted::start().await;
        let rig = Rig::in_front_of(backend.address, settings);
        let (mut slow, mut upstream) = begin_upload(&rig, &backend).await;
        ask_until_there_is_room(&rig, &backend).await;
        let answer = slow.head().await;
        assert!(answer.starts_with("http/1.1 408"), "{answer}");
        upstream.rest().await;
        rig.in_flight(0).await;
        assert_eq!(rig.count("r", Tally::Evicted), 1);
        assert_eq!(rig.count("r", Tally::Reset), 0);
    })
    .await;
}

#[tokio::test]
async fn a_client_that_sends_a_byte_now_and_then() {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, "limits: {max_concurrency: 1}");
    let (mut slow, _upstream) = begin_upload(&rig, &backend).await;
    let trickle = async {
        loop {
            tokio::time::sleep(Duration::from_millis(200)).await;
            slow.write("1\r\nx\r\n").await;
        }
    };
    tokio::select! {
        () = trickle => unreachable!("it goes on for ever"),
        () = ask_until_there_is_room(&rig, &backend) => {}
    }
}

#[tokio::test]
async fn with_a_queue_they_go_only_when_somebody_has_waited_in_vain() {
    let backend = Scripted::start().await;
    let limits = "limits: {max_concurrency: 1, max_queue: 1, queue_timeout: 8s}";
    let rig = Rig::in_front_of(backend.address, limits);
    let (_slow, _upstream) = begin_upload(&rig, &backend).await;
    let started = Instant::now();
    let mut client = rig.client().await;
    client.write(GET).await;
    rig.queued(1).await;
    let refused = rig.ask(SHORT).await;
    assert!(refused.contains("reason=limit"), "{refused}");
    let mut upstream = backend.accept().await;
    assert!(
        started.elapsed() > Duration::from_secs(7),
        "it waited first"
    );
    upstream.head().await;
    upstream.write(OK).await;
    client.until("ok").await;
    assert_eq!(rig.served(Tally::Refused), 1);
}

#[tokio::test]
async fn a_client_that_has_sent_all_and_waits_for_the_backend_does_not() {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, "limits: {max_concurrency: 1}");
    let (mut patient, mut upstream) = begin_upload(&rig, &backend).await;
    patient.write("0\r\n\r\n").await;
    upstream.until("0\r\n\r\n").await;
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(6) {
        let refused = rig.ask(SHORT).await;
        assert!(refused.contains("reason=limit"), "{refused}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    upstream.write(OK).await;
    patient.until("ok").await;
    let refused = rig.served(Tally::Refused);
    assert_eq!(refused, rig.count("r", Tally::RefusedLimit));
}
