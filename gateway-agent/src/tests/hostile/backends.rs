//! Tests with malicious or broken HTTP/2 backends. In each test, the agent closes the backend's
//! connection within [`PATIENCE`], responds to the affected request, and keeps serving another
//! service.

use tokio::time::Instant;

use super::{
    super::{
        GET,
        rig::{Rig, Scripted, Wire},
    },
    raw_h2::{
        CONTINUATION, DATA, END_HEADERS, END_STREAM, HEADERS, PATIENCE, PING, PUSH_PROMISE,
        RST_STREAM, RawH2, SETTINGS, WINDOW_UPDATE, frame, literals, remembered,
    },
    recorder::Recorder,
};

/// The number of frames that an attack sends in one write.
const AT_ONCE: usize = 100;

const LAST_GET: &str = "GET / HTTP/1.1\r\nhost: a.example\r\nconnection: close\r\n\r\n";
const GET_OTHER: &str = "GET /other HTTP/1.1\r\nhost: a.example\r\n\r\n";

/// Starts an agent in which service `s` uses the hostile backend, and service `o` a well-behaved
/// one.
async fn rig(hostile: &Scripted, honest: &Recorder) -> Rig {
    Rig::start(&format!(
        "pops: {{p: {{region_order: [r]}}}}
services:
  s:
    protocol: http2
    routes: [{{path_prefix: /}}]
    backends: {{r: {{endpoints: [\"http://{}\"]}}}}
  o:
    routes: [{{path_prefix: /other}}]
    backends: {{r: {{endpoints: [\"http://{}\"]}}}}
",
        hostile.address, honest.address
    ))
}

async fn keep_asking_the_other(client: &mut Wire, served: &mut u32) {
    loop {
        client.write(GET_OTHER).await;
        let head = client.head().await;
        assert!(head.starts_with("http/1.1 200"), "{head}");
        client.until("ok").await;
        *served += 1;
    }
}

/// Runs `attack` on the backend connection of one request, and checks that the agent survives it.
async fn survives(attack: impl FnMut(&mut RawH2) -> Vec<u8>) {
    let hostile = Scripted::start().await;
    let honest = Recorder::start().await;
    let rig = rig(&hostile, &honest).await;
    let mut other = rig.client().await;
    let mut served = 0;
    let mut client = rig.client().await;
    client.write(LAST_GET).await;
    let attacker = RawH2::asked(hostile.accept().await).await;
    tokio::select! {
        (lasted, sent) = attacker.flood(attack) => assert!(sent > 0 && lasted < PATIENCE),
        () = keep_asking_the_other(&mut other, &mut served) => unreachable!("it asks for ever"),
    }
    let answer = client.rest().await;
    let failed = answer.starts_with("HTTP/1.1 502") && answer.contains("reason=reset");
    // If the response headers had already arrived, the client sees a truncated 200 or nothing
    // instead of a 502.
    let cut = answer.is_empty() || answer.starts_with("HTTP/1.1 200");
    assert!(failed || cut, "{answer}");
    let mut last = rig.client().await;
    last.write(GET_OTHER).await;
    assert!(last.head().await.starts_with("http/1.1 200"));
}

fn many(one: impl FnMut(usize) -> Vec<u8>) -> Vec<u8> {
    (0..AT_ONCE).flat_map(one).collect()
}

/// Returns an attack that sends `first` once, and then repeats `more` indefinitely.
fn after(first: Vec<u8>, more: Vec<u8>) -> impl FnMut(&mut RawH2) -> Vec<u8> {
    let mut first = Some(first);
    move |_| first.take().unwrap_or_else(|| more.clone())
}

fn status(status: &str) -> Vec<u8> {
    literals(&[(":status", status)])
}

#[tokio::test]
async fn a_backend_that_floods_with_pings() {
    survives(|_| many(|_| frame(PING, 0, 0, &[7; 8]))).await;
}

#[tokio::test]
async fn a_backend_that_floods_with_settings() {
    survives(|_| many(|_| frame(SETTINGS, 0, 0, &[]))).await;
}

#[tokio::test]
async fn a_backend_that_floods_with_window_updates() {
    survives(|_| many(|_| frame(WINDOW_UPDATE, 0, 0, &1_u32.to_be_bytes()))).await;
}

#[tokio::test]
async fn a_backend_that_resets_one_stream_for_ever() {
    survives(|_| many(|_| frame(RST_STREAM, 0, 1, &8_u32.to_be_bytes()))).await;
}

#[tokio::test]
async fn a_backend_that_floods_with_empty_data() {
    let header = frame(HEADERS, END_HEADERS, 1, &status("200"));
    survives(after(header, many(|_| frame(DATA, 0, 1, &[])))).await;
}

#[tokio::test]
async fn a_backend_that_floods_with_interim_responses() {
    let interim = frame(HEADERS, END_HEADERS, 1, &status("103"));
    survives(|_| many(|_| interim.clone())).await;
}

/// The backend sends many interim responses, in which each single-byte HPACK reference expands to a
/// 4 KiB header.
#[tokio::test]
async fn a_backend_whose_interim_responses_are_bombs() {
    let field = remembered("x", &"y".repeat(4000));
    let first = [status("103"), field].concat();
    let more = [status("103"), vec![0xbe; 3]].concat();
    let first = frame(HEADERS, END_HEADERS, 1, &first);
    let more = many(|_| frame(HEADERS, END_HEADERS, 1, &more));
    survives(after(first, more)).await;
}

#[tokio::test]
async fn a_backend_whose_header_never_ends() {
    let header = frame(HEADERS, 0, 1, &status("200"));
    let field = literals(&[("x", "y")]);
    survives(after(header, many(|_| frame(CONTINUATION, 0, 1, &field)))).await;
}

#[tokio::test]
async fn a_backend_that_pushes_though_it_may_not() {
    let promise = [
        2_u32.to_be_bytes().to_vec(),
        super::raw_h2::request("GET", "/"),
    ]
    .concat();
    survives(|_| many(|_| frame(PUSH_PROMISE, END_HEADERS, 1, &promise))).await;
}

/// The response has far too many single-byte HPACK references, each of which expands to a 4 KiB
/// header.
#[tokio::test]
async fn a_backend_whose_header_is_a_bomb_is_a_bad_gateway_for_that_request() {
    let hostile = Scripted::start().await;
    let honest = Recorder::start().await;
    let rig = rig(&hostile, &honest).await;
    let mut client = rig.client().await;
    client.write(GET).await;
    let mut attacker = RawH2::asked(hostile.accept().await).await;
    let mut block = status("200");
    block.extend(remembered("x", &"y".repeat(4000)));
    block.extend([0xbe; 10_000]);
    let started = Instant::now();
    attacker
        .send(&frame(HEADERS, END_HEADERS | END_STREAM, 1, &block))
        .await;
    let answer = client.rest_or_open().await;
    assert!(answer.starts_with("HTTP/1.1 502"), "{answer}");
    assert!(started.elapsed() < PATIENCE);
    let mut other = rig.client().await;
    other.write(GET_OTHER).await;
    assert!(other.head().await.starts_with("http/1.1 200"));
}

/// The frames that a well-behaved backend sends for each request never count as a flood, however
/// many requests there are.
#[tokio::test]
async fn a_backend_that_answers_with_all_kinds_of_frames_keeps_its_connection() {
    let hostile = Scripted::start().await;
    let honest = Recorder::start().await;
    let rig = rig(&hostile, &honest).await;
    let mut client = rig.client().await;
    client.write(GET).await;
    let mut backend = RawH2::asked(hostile.accept().await).await;
    let mut stream = 1;
    // Send enough responses to exhaust the frame budget of a few thousand points if they were
    // charged as a flood.
    for _ in 0..1_500 {
        let answer = [
            frame(WINDOW_UPDATE, 0, 0, &1_u32.to_be_bytes()),
            frame(HEADERS, END_HEADERS, stream, &status("103")),
            frame(HEADERS, END_HEADERS, stream, &status("200")),
            frame(DATA, 0, stream, b"ok"),
            frame(
                HEADERS,
                END_HEADERS | END_STREAM,
                stream,
                &literals(&[("x", "y")]),
            ),
            frame(RST_STREAM, 0, stream, &[0; 4]),
        ];
        backend.send(&answer.concat()).await;
        assert!(client.head().await.starts_with("http/1.1 200"));
        client.until("0\r\n\r\n").await;
        client.write(GET).await;
        let next = loop {
            let frame = backend.frame().await.expect("it is kept");
            if frame.kind == HEADERS {
                break frame;
            }
        };
        stream = next.stream;
    }
}
