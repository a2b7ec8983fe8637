//! Tests that a request is retried, whatever its method, if an HTTP/2 backend's GOAWAY excludes
//! it. A request that the backend may have started is retried only if it is repeatable.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};

use agent_core::admit::counts::recorder::Tally;
use parking_lot::Mutex;
use tokio::{net::TcpListener, sync::mpsc};

use super::rig::{Rig, Wire, fleet, within};

const POST: &str = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nhi";

const NEVER: &str = "routes: [{path_prefix: /, repeatable: false}]";
const ALWAYS: &str = "routes: [{path_prefix: /, repeatable: true}]";

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;

const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut out = (payload.len() as u32).to_be_bytes()[1..].to_vec();
    out.extend([kind, flags]);
    out.extend(stream.to_be_bytes());
    out.extend(payload);
    out
}

fn reset(code: u32) -> Vec<u8> {
    frame(RST_STREAM, 0, 1, &code.to_be_bytes())
}

fn go_away(last_stream: u32, code: u32) -> Vec<u8> {
    let payload = [last_stream.to_be_bytes(), code.to_be_bytes()].concat();
    frame(GOAWAY, 0, 0, &payload)
}

/// An HTTP/2 backend that replies to the first requests with scripted frames and may then close the
/// connection. Later requests get a 200.
struct Backend {
    address: SocketAddr,
    /// The body of each request.
    bodies: Arc<Mutex<Vec<String>>>,
}

impl Backend {
    async fn start(first: Vec<u8>, times: usize, closes: bool) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let bodies: Arc<Mutex<Vec<String>>> = Arc::default();
        let kept = bodies.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(
                    Wire(stream),
                    first.clone(),
                    times,
                    closes,
                    kept.clone(),
                ));
            }
        });
        Self { address, bodies }
    }

    fn bodies(&self) -> Vec<String> {
        self.bodies.lock().clone()
    }
}

async fn serve(
    mut wire: Wire,
    first: Vec<u8>,
    times: usize,
    closes: bool,
    bodies: Arc<Mutex<Vec<String>>>,
) {
    wire.take(24).await;
    wire.write_bytes(&frame(SETTINGS, 0, 0, &[])).await;
    let mut body = Vec::new();
    loop {
        let mut head = [0; 9];
        use tokio::io::AsyncReadExt;
        if wire.0.read_exact(&mut head).await.is_err() {
            return;
        }
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        wire.fill(&mut payload).await;
        let kind = head[3];
        let flags = head[4];
        if kind == DATA {
            body.extend(payload);
        }
        if !matches!(kind, DATA | HEADERS) || flags & END_STREAM == 0 {
            continue;
        }
        let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
        let text = String::from_utf8(std::mem::take(&mut body)).expect("text");
        let count = {
            let mut bodies = bodies.lock();
            bodies.push(text);
            bodies.len()
        };
        if count > times {
            // 0x88 is `:status: 200` in HPACK's static table.
            let answer = frame(HEADERS, END_HEADERS | END_STREAM, stream, &[0x88]);
            wire.write_bytes(&answer).await;
        } else {
            wire.write_bytes(&first).await;
            if closes {
                return;
            }
        }
    }
}

const REFUSED_STREAM: u32 = 7;
const INTERNAL_ERROR: u32 = 2;
const CANCEL: u32 = 8;
const ENHANCE_YOUR_CALM: u32 = 11;

#[tokio::test]
async fn a_request_is_sent_again_if_and_only_if_the_backend_did_nothing_with_it() {
    for (what, first, closes, again) in [
        ("refused", reset(REFUSED_STREAM), false, false),
        ("refused and closed", reset(REFUSED_STREAM), true, false),
        ("left out", go_away(0, 0), false, true),
        ("left out and closed", go_away(0, 0), true, true),
        ("calmed", go_away(0, ENHANCE_YOUR_CALM), true, true),
        ("failed", reset(INTERNAL_ERROR), false, false),
        ("cancelled", reset(CANCEL), false, false),
        ("begun", go_away(1, 0), true, false),
        ("begun and failed", go_away(1, INTERNAL_ERROR), true, false),
        ("closed", Vec::new(), true, false),
    ] {
        for retry in ["", "retry: {base_backoff: 1ms}", NEVER] {
            let backend = Backend::start(first.clone(), 1, closes).await;
            let rig = Rig::in_front_of(backend.address, &format!("protocol: http2\n    {retry}"));
            let mut client = rig.client().await;
            client.write(POST).await;
            let head = client.head().await;
            let (status, bodies, retries) = if again {
                ("200", vec!["hi", "hi"], 1)
            } else {
                ("502", vec!["hi"], 0)
            };
            assert!(
                head.starts_with(&format!("http/1.1 {status}")),
                "{what} {retry}: {head}"
            );
            assert_eq!(backend.bodies(), bodies, "{what} {retry}");
            assert_eq!(rig.count("r", Tally::Retry), retries, "{what} {retry}");
        }
    }
}

#[tokio::test]
async fn up_to_three_connections_in_a_row_may_go_away_without_a_failure() {
    const EMPTY_POST: &str = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n";
    for (request, body) in [(POST, "hi"), (EMPTY_POST, "")] {
        for (times, status, outcome, failures) in
            [(3, 200, Tally::Success, 0), (4, 502, Tally::Reset, 1)]
        {
            let backend = Backend::start(go_away(0, 0), times, false).await;
            let rig = Rig::in_front_of(backend.address, "protocol: http2");
            let mut client = rig.client().await;
            client.write(request).await;
            let head = client.head().await;
            assert!(head.starts_with(&format!("http/1.1 {status}")), "{head}");
            assert_eq!(backend.bodies(), [body; 4]);
            rig.counted("r", outcome, 1).await;
            assert_eq!(rig.count("r", Tally::Reset), failures);
        }
    }
}

#[tokio::test]
async fn with_max_retries_0_an_excluded_request_is_a_bad_gateway() {
    let backend = Backend::start(go_away(0, 0), 1, false).await;
    let rig = Rig::in_front_of(
        backend.address,
        "protocol: http2\n    retry: {max_retries: 0}",
    );
    let mut client = rig.client().await;
    client.write(POST).await;
    let head = client.head().await;
    assert!(head.starts_with("http/1.1 502"), "{head}");
    assert_eq!(backend.bodies(), ["hi"]);
}

/// Starts a backend that refuses its first `times` streams as soon as their headers arrive, and
/// responds to later ones with 409. Also returns the number of streams that have arrived.
async fn refusing(times: usize) -> (SocketAddr, Arc<AtomicUsize>) {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let count = Arc::new(AtomicUsize::new(0));
    let counting = count.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let mut served = h2::server::handshake(stream).await.expect("HTTP/2");
            while let Some(Ok((_, mut answer))) = served.accept().await {
                if counting.fetch_add(1, SeqCst) < times {
                    answer.send_reset(h2::Reason::REFUSED_STREAM);
                } else {
                    let conflict = http::Response::builder().status(409).body(());
                    let sent = answer.send_response(conflict.expect("a response"), true);
                    sent.expect("an open stream");
                }
            }
        }
    });
    (address, count)
}

#[tokio::test]
async fn a_refused_request_that_is_not_repeatable_goes_nowhere_else_and_is_a_failure() {
    let post = |rest| format!("POST / HTTP/1.1\r\nhost: a\r\n{rest}");
    for (request, routes) in [
        (POST.to_owned(), ""),
        (post("content-length: 0\r\n\r\n"), ""),
        // This body has not ended, but an application may have acted on it all the same.
        (post("transfer-encoding: chunked\r\n\r\n2\r\nhi\r\n"), ""),
        (super::GET.to_owned(), NEVER),
    ] {
        let (near, first) = refusing(usize::MAX).await;
        let (far, second) = refusing(0).await;
        let settings = format!("protocol: http2\n    retry: {{base_backoff: 1ms}}\n    {routes}");
        let rig = Rig::start(&fleet(&[("near", near), ("far", far)], &settings));
        let mut client = rig.client().await;
        client.write(&request).await;
        let head = client.head().await;
        assert!(head.starts_with("http/1.1 502"), "{request}: {head}");
        let arrived = (first.load(SeqCst), second.load(SeqCst));
        assert_eq!(arrived, (1, 0), "{request}");
        rig.counted("near", Tally::Reset, 1).await;
    }
}

#[tokio::test]
async fn a_refused_grpc_call_is_resent_only_on_a_repeatable_route() {
    for (routes, expected) in [("", 1), (ALWAYS, 2)] {
        let (address, count) = refusing(1).await;
        let settings =
            format!("protocol: http2\n    retry: {{grpc_codes: [UNAVAILABLE]}}\n    {routes}");
        let rig = Rig::in_front_of(address, &settings);
        let handshake = h2::client::handshake(rig.client().await.0).await;
        let (mut client, connection) = handshake.unwrap();
        tokio::spawn(connection);
        let call =
            http::Request::post("http://a/pay.Pay/Book").header("content-type", "application/grpc");
        let (response, mut messages) = client.send_request(call.body(()).unwrap(), false).unwrap();
        messages.send_data(vec![0; 5].into(), false).unwrap();
        within(response).await.unwrap();
        assert_eq!(count.load(SeqCst), expected, "{routes}");
    }
}

#[tokio::test]
async fn a_conflict_after_a_refusal_may_be_with_the_refused_request() {
    let keyed = POST.replace("host: a", "host: a\r\nidempotency-key: 7");
    let (address, _) = refusing(1).await;
    let rig = Rig::in_front_of(address, &format!("protocol: http2\n    {ALWAYS}"));
    let mut client = rig.client().await;
    client.write(&keyed).await;
    let head = client.head().await;
    assert!(head.starts_with("http/1.1 504"), "{head}");
}

#[tokio::test]
async fn a_repeatable_request_is_resent_once_after_a_refusal_and_then_retried() {
    let (address, count) = refusing(usize::MAX).await;
    let rig = Rig::in_front_of(address, "protocol: http2\n    retry: {base_backoff: 1ms}");
    let mut client = rig.client().await;
    client.write(&POST.replace("POST", "GET")).await;
    let head = client.head().await;
    assert!(head.starts_with("http/1.1 502"), "{head}");
    // The first send, one immediate resend, and two retries.
    assert_eq!(count.load(SeqCst), 4);
    assert_eq!(rig.count("r", Tally::Retry), 3);
}

#[tokio::test]
async fn after_a_refusal_near_the_stream_limit_a_connection_keeps_half_of_it_free() {
    for (limit, next_connection) in [(2, 1), (4, 0)] {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let rig = Rig::in_front_of(listener.local_addr().unwrap(), "protocol: http2");
        let (arrive, mut arrived) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            for connection in 0..2 {
                let (stream, _) = listener.accept().await.unwrap();
                let mut builder = h2::server::Builder::new();
                builder.max_concurrent_streams(limit);
                let mut served = builder.handshake::<_, &[u8]>(stream).await.unwrap();
                let arrive = arrive.clone();
                tokio::spawn(async move {
                    while let Some(Ok((_, answer))) = served.accept().await {
                        arrive.send((connection, answer)).unwrap();
                    }
                });
            }
        });
        let mut post = async || {
            let mut client = rig.client().await;
            client.write(POST).await;
            let (connection, answer) = within(arrived.recv()).await.unwrap();
            (client, connection, answer)
        };
        let _running = post().await;
        let (mut client, connection, mut answer) = post().await;
        assert_eq!(connection, 0);
        answer.send_reset(h2::Reason::REFUSED_STREAM);
        assert!(client.head().await.starts_with("http/1.1 502"));
        assert_eq!(post().await.1, next_connection, "{limit}");
    }
}
