//! Tests of gRPC retries, deadlines and cancellation.

use std::{sync::Arc, time::Duration};

use agent_core::admit::counts::recorder::Tally;
use bytes::Bytes;
use futures_util::stream;
use http::{HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper::{body::Incoming, server, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{
    net::TcpListener,
    sync::{Notify, mpsc},
};

use super::{
    hostile::raw_h2::{DATA, END_HEADERS, HEADERS, RawH2, frame, literals},
    http2::{Sent, backend, client, full, grpc, with_trailers},
    rig::{Rig, Scripted, fleet, within},
};

#[tokio::test]
async fn a_caller_s_deadline_bounds_the_call_and_is_passed_on_less_what_went_by() {
    let address = backend(async |request: Request<Incoming>| {
        let left = request.headers()["grpc-timeout"]
            .to_str()
            .expect("text")
            .to_owned();
        if request.uri().path().ends_with("/Hang") {
            std::future::pending::<()>().await;
        }
        let response = Response::builder().header("grpc-status", "0");
        let response = response.header("x-left", left);
        response.body(full("")).expect("a response")
    })
    .await;
    let limits = "limits: {max_concurrency: 1, max_queue: 9, queue_timeout: 10s}";
    let rig = Rig::with_held_clock(&fleet(&[("r", address)], limits));
    let mut client = client(rig.address).await;
    let call = |path: &str, timeout: &'static str| {
        let request = Request::post(format!("http://grpc.example/pkg.Service/{path}"));
        let request = request.header("content-type", "application/grpc");
        let request = request.header("grpc-timeout", timeout);
        request.body(full("?")).expect("a request")
    };
    let hung = client.send_request(call("Hang", "200m"));
    rig.in_flight(1).await;
    let waits = client.send_request(call("Call", "5S"));
    rig.queued(1).await;
    let response = rig.while_time_passes(within(hung)).await;
    let response = response.expect("an answer");
    assert_eq!(response.headers()["grpc-status"], "4");
    let response = rig.while_time_passes(within(waits)).await;
    let response = response.expect("an answer");
    let left = response.headers()["x-left"].to_str().expect("text");
    let micros: u64 = left
        .strip_suffix('u')
        .expect("less than it was")
        .parse()
        .expect("digits");
    assert!((1_000_000..5_000_000).contains(&micros), "{left}");
    assert_eq!(rig.count("r", Tally::ClientGone), 1);
}

#[tokio::test]
async fn a_call_is_made_again_after_a_code_that_promises_that_nothing_was_done() {
    for (settings, pushback, calls) in [
        (
            "retry: {grpc_codes: [UNAVAILABLE], base_backoff: 1ms}",
            false,
            3,
        ),
        (
            "retry: {grpc_codes: [UNAVAILABLE], base_backoff: 1ms}",
            true,
            1,
        ),
        ("retry: {base_backoff: 1ms}", false, 1),
        ("", false, 1),
    ] {
        let seen = Arc::new(parking_lot::Mutex::new(Vec::new()));
        let kept = seen.clone();
        let address = backend(move |request: Request<Incoming>| {
            let kept = kept.clone();
            async move {
                let body = request.into_body().collect().await.expect("a body");
                kept.lock().push(body.to_bytes());
                let mut response = Response::builder()
                    .header("content-type", "application/grpc")
                    .header("grpc-status", "14");
                if pushback {
                    response = response.header("grpc-retry-pushback-ms", "5");
                }
                response.body(full("")).expect("a response")
            }
        })
        .await;
        let rig = Rig::in_front_of(address, settings);
        let mut client = client(rig.address).await;
        let response = within(client.send_request(grpc(full("question"))))
            .await
            .expect("an answer");
        assert_eq!(response.headers()["grpc-status"], "14");
        let seen = seen.lock().clone();
        assert_eq!(seen, vec!["question"; calls], "{settings} {pushback}");
    }
}

#[tokio::test]
async fn a_call_that_may_have_been_done_is_not_made_again() {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let calls = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let count = calls.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let count = count.clone();
            // The backend closes the connection as soon as it receives a call.
            let cut = Arc::new(Notify::new());
            let cutting = cut.clone();
            let service = service_fn(move |_| {
                count.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
                cutting.notify_one();
                std::future::pending::<Result<Response<Sent>, !>>()
            });
            let http2 = server::conn::http2::Builder::new(TokioExecutor::new());
            let serving = http2.serve_connection(TokioIo::new(stream), service);
            tokio::select! {
                _ = serving => {}
                () = cut.notified() => {}
            }
        }
    });
    let settings = "retry: {grpc_codes: [UNAVAILABLE], base_backoff: 1ms}";
    let rig = Rig::in_front_of(address, settings);
    let mut client = client(rig.address).await;
    let response = within(client.send_request(grpc(full("?"))))
        .await
        .expect("an answer");
    assert_eq!(response.headers()["grpc-status"], "14");
    assert_eq!(calls.load(std::sync::atomic::Ordering::SeqCst), 1);
    rig.settled(Tally::Reset).await;
}

/// Returns a streaming call whose `grpc-timeout` header is `timeout`.
fn endless(body: Sent, timeout: &'static str) -> Request<Sent> {
    let mut request = grpc(body);
    let timeout = HeaderValue::from_static(timeout);
    request.headers_mut().insert("grpc-timeout", timeout);
    request
}

/// Returns a sender, and a body that streams its messages until the sender is dropped.
fn messages() -> (mpsc::Sender<Frame<Bytes>>, Sent) {
    let (sender, mut frames) = mpsc::channel(1);
    let frames = stream::poll_fn(move |cx| frames.poll_recv(cx).map(|frame| frame.map(Ok)));
    (sender, BodyExt::boxed(StreamBody::new(frames)))
}

fn message() -> Frame<Bytes> {
    Frame::data(Bytes::from_static(b"message"))
}

#[tokio::test]
async fn a_stream_is_cut_at_its_caller_s_deadline_whether_it_hangs_or_flows() {
    for flows in [false, true] {
        // This channel reports how each direction of the call ends at the backend.
        let (ends, mut ended) = mpsc::channel(2);
        let address = backend(move |request: Request<Incoming>| {
            let ends = ends.clone();
            async move {
                let (sender, body) = messages();
                let upload = request.into_body().collect();
                let uploaded = ends.clone();
                tokio::spawn(async move {
                    let broken = upload.await.is_err();
                    uploaded.send(("upload", broken)).await.expect("awaited");
                });
                tokio::spawn(async move {
                    sender.send(message()).await.expect("it starts");
                    while flows && sender.send(message()).await.is_ok() {
                        tokio::time::sleep(Duration::from_millis(1)).await;
                    }
                    sender.closed().await;
                    ends.send(("response", true)).await.expect("awaited");
                });
                let response = Response::builder().header("content-type", "application/grpc");
                response.body(body).expect("a response")
            }
        })
        .await;
        let rig = Rig::with_held_clock(&fleet(&[("r", address)], ""));
        let mut client = client(rig.address).await;
        let (_upload, body) = messages();
        let response = within(client.send_request(endless(body, "300m")));
        let response = rig.while_time_passes(response).await;
        let body = response.expect("an answer").into_body();
        let body = rig.while_time_passes(within(body.collect())).await;
        let body = body.expect("it ends well");
        assert!(rig.clock().elapsed() >= Duration::from_millis(300));
        let trailers = body.trailers().expect("trailers");
        assert_eq!(trailers["grpc-status"], "4", "{trailers:?}");
        assert_eq!(trailers["x-rampmeter"], "reason=deadline");
        for _ in 0..2 {
            let end = rig.while_time_passes(within(ended.recv())).await;
            let (what, broken) = end.expect("both end");
            assert!(broken, "{what} ended as if all were well");
        }
        rig.while_time_passes(rig.settled(Tally::ClientGone)).await;
    }
}

#[tokio::test]
async fn a_call_whose_backend_breaks_off_ends_with_a_status_that_allows_another() {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, "");
    let mut client = client(rig.address).await;
    let called = tokio::spawn(client.send_request(grpc(full("?"))));
    let mut upstream = RawH2::asked(backend.accept().await).await;
    let ok = [(":status", "200"), ("content-type", "application/grpc")];
    let header = frame(HEADERS, END_HEADERS, 1, &literals(&ok));
    upstream
        .send(&[header, frame(DATA, 0, 1, b"first")].concat())
        .await;
    let response = within(called).await.expect("no panic").expect("an answer");
    drop(upstream);
    let body = within(response.into_body().collect())
        .await
        .expect("it ends well");
    let trailers = body.trailers().expect("trailers").clone();
    assert_eq!(trailers["grpc-status"], "14");
    assert_eq!(trailers["x-rampmeter"], "reason=reset");
    assert_eq!(body.to_bytes(), "first");
    rig.settled(Tally::Reset).await;
}

#[tokio::test]
async fn a_caller_that_gets_no_trailers_sees_its_response_cut() {
    let address = backend(async |_| {
        let (sender, body) = messages();
        tokio::spawn(async move {
            sender.send(message()).await.expect("it starts");
            sender.closed().await;
        });
        let response = Response::builder().header("content-type", "application/grpc");
        response.body(body).expect("a response")
    })
    .await;
    let rig = Rig::in_front_of(address, "");
    let call = "POST /pkg.Service/Call HTTP/1.1\r\nhost: a\r\ncontent-type: application/grpc\r\n\
                grpc-timeout: 300m\r\ncontent-length: 0\r\n\r\n";
    let answer = rig.ask(call).await;
    assert!(answer.ends_with("message\r\n"), "{answer}");
    rig.settled(Tally::ClientGone).await;
}

#[tokio::test]
async fn a_stream_that_ends_before_its_caller_s_deadline_is_not_touched() {
    let address = backend(async |request: Request<Incoming>| {
        request.into_body().collect().await.expect("a body");
        let response = Response::builder().header("content-type", "application/grpc");
        let body = with_trailers("answer", &[("grpc-status", "0")]);
        response.body(body).expect("a response")
    })
    .await;
    let rig = Rig::in_front_of(address, "");
    let mut client = client(rig.address).await;
    let response = within(client.send_request(endless(full("?"), "1H"))).await;
    let body = response.expect("an answer").into_body();
    let body = within(body.collect()).await.expect("it ends well");
    assert_eq!(body.trailers().expect("trailers")["grpc-status"], "0");
    rig.settled(Tally::Success).await;
}
