//! Frame-level tests with well-behaved HTTP/2 peers that measure bandwidth, allow few streams,
//! reset streams midway, or wait for 100 Continue.

use agent_core::admit::counts::recorder::Tally;

use super::{
    GET,
    hostile::raw_h2::{
        DATA, END_HEADERS, END_STREAM, HEADERS, PING, RST_STREAM, RawH2, WINDOW_UPDATE, frame,
        literals, request,
    },
    rig::{Rig, Scripted, Wire},
};

/// A number of messages that would exhaust a connection's frame budget if each cost one point.
const MESSAGES: usize = 5_000;

const CHUNK: &str = "1\r\nx\r\n";

const HTTP_2: &str = "protocol: http2";

/// Returns the largest reply to one DATA frame from a peer that is measuring bandwidth. grpc-go
/// sends less, because it sends no new PING until the previous one is acknowledged.
fn measure(stream: u32) -> Vec<u8> {
    let more = 1_u32.to_be_bytes();
    [
        frame(WINDOW_UPDATE, 0, 0, &more),
        frame(PING, 0, 0, &[2, 4, 16, 16, 9, 14, 7, 7]),
        frame(WINDOW_UPDATE, 0, stream, &more),
    ]
    .concat()
}

/// Receives all messages, and replies to each with window updates and a PING.
async fn receive(peer: &mut RawH2) {
    let mut left = MESSAGES;
    while left > 0 {
        let frame = peer.frame().await.expect("it is no flood");
        if frame.kind == DATA && !frame.payload.is_empty() {
            left -= frame.payload.len().min(left);
            assert!(peer.send(&measure(frame.stream)).await, "it is no flood");
        }
    }
}

/// Receives all messages before sending any window updates or PINGs, then waits until each PING is
/// acknowledged.
async fn receive_late(peer: &mut RawH2) {
    let mut left = MESSAGES;
    let mut replies = Vec::new();
    while left > 0 {
        let frame = peer.frame().await.expect("it is open");
        if frame.kind == DATA && !frame.payload.is_empty() {
            left -= frame.payload.len().min(left);
            replies.push(measure(frame.stream));
        }
    }
    assert!(peer.send(&replies.concat()).await, "it is no flood");
    for _ in replies {
        while peer.frame().await.expect("it is no flood").kind != PING {}
    }
}

async fn send(peer: &mut Wire) {
    for _ in 0..MESSAGES {
        peer.write(CHUNK).await;
    }
}

/// Starts a download. Returns the agent, the HTTP/2 client, and the backend connection after its
/// response headers.
async fn download() -> (Rig, RawH2, Wire) {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, "");
    let mut client = RawH2::connect(rig.address, &[]).await;
    client.get(&request("GET", "/")).await;
    let mut upstream = backend.accept().await;
    upstream.head().await;
    upstream
        .write("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n")
        .await;
    (rig, client, upstream)
}

/// Starts a chunked upload. Returns the agent, the client's connection and the HTTP/2 backend.
async fn upload() -> (Rig, Wire, RawH2) {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, HTTP_2);
    let mut client = rig.client().await;
    client
        .write("POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n")
        .await;
    let upstream = RawH2::asked(backend.accept().await).await;
    (rig, client, upstream)
}

#[tokio::test]
async fn a_client_may_measure_its_link_at_each_message() {
    let (_rig, mut client, mut upstream) = download().await;
    tokio::join!(receive(&mut client), send(&mut upstream));
}

#[tokio::test]
async fn a_client_may_reply_to_each_message_thousands_of_messages_later() {
    let (_rig, mut client, mut upstream) = download().await;
    tokio::join!(receive_late(&mut client), send(&mut upstream));
}

#[tokio::test]
async fn a_backend_may_measure_its_link_at_each_message() {
    let (_rig, mut client, mut upstream) = upload().await;
    tokio::join!(receive(&mut upstream), send(&mut client));
}

#[tokio::test]
async fn a_backend_may_reply_to_each_message_thousands_of_messages_later() {
    let (_rig, mut client, mut upstream) = upload().await;
    tokio::join!(receive_late(&mut upstream), send(&mut client));
}

/// The setting SETTINGS_INITIAL_WINDOW_SIZE = 0, which stops the agent from sending body data.
const NO_WINDOW: (u16, u32) = (4, 0);

/// Returns as many small DATA frames as fit in a stream's flow-control window.
fn small_messages(stream: u32) -> Vec<u8> {
    frame(DATA, 0, stream, b"ten bytes.").repeat(6_000)
}

#[tokio::test]
async fn a_client_that_takes_no_small_messages_does_not_end_the_calls_of_others() {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, HTTP_2);
    let mut idle = RawH2::connect(rig.address, &[NO_WINDOW]).await;
    idle.get(&request("GET", "/")).await;
    let mut upstream = RawH2::asked(backend.accept().await).await;
    let ok = literals(&[(":status", "200")]);
    let header = frame(HEADERS, END_HEADERS, 1, &ok);
    assert!(upstream.send(&[header, small_messages(1)].concat()).await);
    answers(&rig, &mut upstream).await;
}

#[tokio::test]
async fn a_backend_that_takes_no_small_messages_does_not_end_its_client_s_connection() {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, HTTP_2);
    let mut client = RawH2::connect(rig.address, &[]).await;
    let stream = client.stream();
    let post = frame(HEADERS, END_HEADERS, stream, &request("POST", "/"));
    client.send(&[post, small_messages(stream)].concat()).await;
    let mut upstream = RawH2::asked_with(backend.accept().await, &[NO_WINDOW]).await;
    let next = client.get(&request("GET", "/")).await;
    let no_content = literals(&[(":status", "204")]);
    while upstream.frame().await.expect("it is open").kind != HEADERS {}
    upstream
        .send(&frame(HEADERS, END_HEADERS | END_STREAM, 3, &no_content))
        .await;
    let answer = client.until_end_of(next).await;
    assert_eq!(answer.last().expect("an answer").kind, HEADERS);
}

/// Asserts that another client's request uses the same backend connection and gets a response.
async fn answers(rig: &Rig, upstream: &mut RawH2) {
    let mut other = rig.client().await;
    other.write(GET).await;
    while upstream.frame().await.expect("it is open").kind != HEADERS {}
    let no_content = literals(&[(":status", "204")]);
    let answer = frame(HEADERS, END_HEADERS | END_STREAM, 3, &no_content);
    assert!(upstream.send(&answer).await);
    let head = other.head().await;
    assert!(head.starts_with("http/1.1 204"), "{head}");
}

/// The setting SETTINGS_MAX_CONCURRENT_STREAMS = 1.
const ONE_STREAM: (u16, u32) = (3, 1);

#[tokio::test]
async fn a_backend_that_allows_one_stream_gets_another_connection_for_the_next() {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, HTTP_2);
    let mut clients = Vec::new();
    for _ in 0..4 {
        let mut client = rig.client().await;
        client.write(GET).await;
        clients.push(client);
    }
    // All four requests must reach the backend before it responds to any.
    let mut upstreams = Vec::new();
    for _ in 0..4 {
        let connection = backend.accept().await;
        upstreams.push(RawH2::asked_with(connection, &[ONE_STREAM]).await);
    }
    for upstream in &mut upstreams {
        let ok = literals(&[(":status", "204")]);
        let answer = frame(HEADERS, END_HEADERS | END_STREAM, 1, &ok);
        assert!(upstream.send(&answer).await);
    }
    for client in &mut clients {
        let head = client.head().await;
        assert!(head.starts_with("http/1.1 204"), "{head}");
    }
    assert_eq!(rig.count("r", Tally::Success), 4);
}

/// Returns an RST_STREAM frame with NO_ERROR, which Envoy sends when its own backend fails in the
/// middle of a response.
fn reset(stream: u32) -> Vec<u8> {
    frame(RST_STREAM, 0, stream, &[0; 4])
}

#[tokio::test]
async fn a_response_that_is_reset_before_its_end_is_broken_and_not_kept() {
    let fresh = "protocol: http2\n    fallback: {serve_fresh: true}";
    let ok = |more: &[(&str, &str)]| {
        let always = [(":status", "200"), ("cache-control", "max-age=60")];
        frame(
            HEADERS,
            END_HEADERS,
            1,
            &literals(&[&always, more].concat()),
        )
    };
    let data = |flags| frame(DATA, flags, 1, b"half");
    for (answer, whole) in [
        ([ok(&[]), data(0)], false),
        ([ok(&[("content-length", "8")]), data(0)], false),
        ([ok(&[]), data(END_STREAM)], true),
    ] {
        let backend = Scripted::start().await;
        let rig = Rig::in_front_of(backend.address, fresh);
        let mut client = rig.client().await;
        client
            .write("GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n")
            .await;
        let mut upstream = RawH2::asked(backend.accept().await).await;
        upstream.send(&answer.concat()).await;
        client.until("half").await;
        upstream.send(&reset(1)).await;
        let rest = client.rest().await;
        assert_eq!(rest.ends_with("0\r\n\r\n"), whole, "{rest}");
        rig.settled(if whole { Tally::Success } else { Tally::Reset })
            .await;
        assert_eq!(rig.kept().1, u64::from(whole));
    }
}

#[tokio::test]
async fn an_upload_that_is_reset_before_its_end_is_broken_at_the_backend() {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, "");
    let mut client = RawH2::connect(rig.address, &[]).await;
    let stream = client.stream();
    let post = frame(HEADERS, END_HEADERS, stream, &request("POST", "/"));
    client
        .send(&[post, frame(DATA, 0, stream, b"half")].concat())
        .await;
    let mut upstream = backend.accept().await;
    upstream.until("half\r\n").await;
    // Start the response first, because a NO_ERROR reset ends an upload only after the response has
    // begun.
    upstream
        .write("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n")
        .await;
    while client.frame().await.expect("an answer").kind != HEADERS {}
    client.send(&reset(stream)).await;
    assert_eq!(upstream.rest().await, "");
}

#[tokio::test]
async fn a_client_that_waits_for_100_continue_over_http_2_gets_it() {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, "");
    let mut client = RawH2::connect(rig.address, &[]).await;
    let mut post = request("POST", "/");
    post.extend(literals(&[("expect", "100-continue")]));
    for _ in 0..2 {
        let stream = client.stream();
        client
            .send(&frame(HEADERS, END_HEADERS, stream, &post))
            .await;
        let interim = loop {
            let frame = client.frame().await.expect("it is open");
            if frame.kind == HEADERS {
                break frame;
            }
        };
        assert_eq!(
            (interim.stream, &interim.payload[..]),
            (stream, &b"\x08\x03100"[..])
        );
        client.send(&frame(DATA, END_STREAM, stream, b"body")).await;
        let mut upstream = backend.accept().await;
        let head = upstream.head().await;
        assert!(!head.contains("expect"), "{head}");
        upstream.until("body").await;
        upstream
            .write("HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n")
            .await;
        let frames = client.until_end_of(stream).await;
        assert_eq!(frames.last().expect("an answer").kind, HEADERS);
    }
}

/// Returns the HEADERS frame of a request with `Expect: 100-continue`.
fn waiting(stream: u32) -> Vec<u8> {
    let mut post = request("POST", "/");
    post.extend(literals(&[("expect", "100-continue")]));
    frame(HEADERS, END_HEADERS, stream, &post)
}

#[tokio::test]
async fn several_streams_that_wait_for_100_continue_get_it() {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, "");
    let mut client = RawH2::connect(rig.address, &[]).await;
    let silent = client.stream();
    let first = client.stream();
    let second = client.stream();
    let post = frame(HEADERS, END_HEADERS, silent, &request("POST", "/"));
    client
        .send(&[post, waiting(first), waiting(second)].concat())
        .await;
    let mut continued = Vec::new();
    while continued.len() < 2 {
        let frame = client.frame().await.expect("it is open");
        if frame.kind == HEADERS {
            continued.push(frame.stream);
        }
    }
    assert_eq!(continued, [first, second]);
}

/// Returns the streams that have received HEADERS once the agent has processed everything sent so
/// far. Uses two pings, because the first may be acknowledged before that.
async fn headers_by_now(client: &mut RawH2) -> Vec<u32> {
    let mut headers = Vec::new();
    for _ in 0..2 {
        client.send(&frame(PING, 0, 0, &[7; 8])).await;
        loop {
            let next = client.frame().await.expect("it is open");
            match next.kind {
                PING => break,
                HEADERS => headers.push(next.stream),
                _ => {}
            }
        }
    }
    headers
}

/// Sending 100 Continue on the wrong stream would make the client close the connection.
#[tokio::test]
async fn there_is_no_100_continue_while_streams_cannot_be_told_apart() {
    const SMALL_TABLE: (u16, u32) = (1, 0);
    // h2 rejects a request without a method before the agent sees it.
    let without_method = literals(&[(":scheme", "http"), (":path", "/")]);
    for (settings, refused) in [(&[][..], true), (&[SMALL_TABLE], false), (&[], false)] {
        let backend = Scripted::start().await;
        let rig = Rig::in_front_of(backend.address, "");
        let mut client = RawH2::connect(rig.address, settings).await;
        if refused {
            let stream = client.get(&without_method).await;
            client.until_end_of(stream).await;
        }
        let stream = client.stream();
        client.send(&waiting(stream)).await;
        let continued = headers_by_now(&mut client).await;
        let known = !refused && settings.is_empty();
        assert_eq!(continued.contains(&stream), known, "{settings:?} {refused}");
    }
}

#[tokio::test]
async fn early_hints_reach_a_browser_that_opens_a_page_and_nobody_else() {
    for (mode, hinted) in [("navigate", true), ("cors", false)] {
        let backend = Scripted::start().await;
        let rig = Rig::in_front_of(backend.address, "");
        let mut client = RawH2::connect(rig.address, &[]).await;
        let mut page = request("GET", "/");
        page.extend(literals(&[("sec-fetch-mode", mode)]));
        let stream = client.get(&page).await;
        let mut upstream = backend.accept().await;
        upstream.head().await;
        let link = format!("</{}.css>; rel=preload; as=style", "a".repeat(200));
        let hints = format!("Link: {link}\r\nConnection: x-hop\r\nX-Hop: 1\r\n\r\n");
        upstream
            .write(&format!("HTTP/1.1 103 Early Hints\r\n{hints}"))
            .await;
        if hinted {
            let hints = loop {
                let frame = client.frame().await.expect("it is open");
                if frame.kind == HEADERS {
                    break frame;
                }
            };
            let expected = [&b"\x08\x03103"[..], &literals(&[("link", &link)])].concat();
            assert_eq!((hints.stream, hints.flags), (stream, END_HEADERS));
            assert_eq!(hints.payload, expected);
        }
        upstream.write("HTTP/1.1 204 No Content\r\n\r\n").await;
        let frames = client.until_end_of(stream).await;
        let headers = frames.iter().filter(|frame| frame.kind == HEADERS);
        assert_eq!(headers.count(), 1, "{mode}");
    }
}

#[tokio::test]
async fn nothing_is_said_behind_an_answer() {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, "routes: [{path_prefix: /known}]");
    let mut client = RawH2::connect(rig.address, &[]).await;
    let stream = client.stream();
    client.send(&waiting(stream)).await;
    client.until_end_of(stream).await;
    assert!(headers_by_now(&mut client).await.is_empty());
}
