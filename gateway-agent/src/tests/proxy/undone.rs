//! Tests that a request is retried, whatever its method, if an HTTP/2 backend says that it did not
//! process it. A request that the backend may have started is not retried.

use std::{net::SocketAddr, sync::Arc};

use fleet_client::admit::counts::recorder::Tally;
use parking_lot::Mutex;
use tokio::net::TcpListener;

use super::rig::{Rig, Wire};

const POST: &str = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nhi";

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
        ("refused", reset(REFUSED_STREAM), false, true),
        ("left out", go_away(0, 0), false, true),
        ("left out and closed", go_away(0, 0), true, true),
        ("calmed", go_away(0, ENHANCE_YOUR_CALM), true, true),
        ("failed", reset(INTERNAL_ERROR), false, false),
        ("cancelled", reset(CANCEL), false, false),
        ("begun", go_away(1, 0), true, false),
        ("begun and failed", go_away(1, INTERNAL_ERROR), true, false),
        ("closed", Vec::new(), true, false),
    ] {
        for retry in ["", "retry: {base_backoff: 1ms}"] {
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
async fn with_max_retries_0_a_refused_request_is_a_bad_gateway() {
    let backend = Backend::start(reset(REFUSED_STREAM), 1, false).await;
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

#[tokio::test]
async fn a_backend_that_refuses_everything_is_asked_no_more_often_than_that() {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let count = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let counting = count.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let mut served = h2::server::handshake(stream).await.expect("HTTP/2");
            while let Some(Ok((_, mut answer))) = served.accept().await {
                counting.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
                answer.send_reset(h2::Reason::REFUSED_STREAM);
            }
        }
    });
    let rig = Rig::in_front_of(address, "protocol: http2\n    retry: {base_backoff: 1ms}");
    let mut client = rig.client().await;
    client.write(POST).await;
    let head = client.head().await;
    assert!(head.starts_with("http/1.1 502"), "{head}");
    // The first send, one immediate resend, and two retries.
    assert_eq!(count.load(std::sync::atomic::Ordering::SeqCst), 4);
    assert_eq!(rig.count("r", Tally::Retry), 3);
}
