//! Tests that the cause of an invalid request or response appears in the error response, the access
//! log and a metric.

use agent_core::admit::counts::recorder::Tally;
use serde_json::Value;

use super::{
    super::rig::{Rig, Scripted, Wire, field},
    log::Logged,
};

/// Asserts that the access log's only line has this reason and detail, and that the error metric
/// counts the same.
async fn logged_as(logged: &Logged, reason: &str, detail: &str) -> Value {
    let line = logged.line().await;
    assert_eq!(line["reason"], reason, "{line}");
    let said = line["detail"].as_str().unwrap_or_default();
    assert!(said.starts_with(detail), "{line}");
    // The metric's label omits the sizes that the log line includes.
    let text = said.split(": ").next().unwrap_or_default();
    assert_eq!(logged.rig.errors(reason, text), 1, "{line}");
    line
}

#[tokio::test]
async fn whoever_refuses_a_request_its_client_the_log_and_a_metric_say_why() {
    let long = "x".repeat(70_000);
    for (request, status, reason, detail) in [
        (
            "GET /a?secret HTTP/1.1\r\nhost: a.example\r\nx y: 1\r\n\r\n",
            "400 Bad Request",
            "bad_request",
            "a field's name has a character",
        ),
        (
            "GET /a HTTP/1.1\r\nhost: a.example\r\nx: \u{1}\r\n\r\n",
            "400 Bad Request",
            "bad_request",
            "there is a control character",
        ),
        (
            "GET /a b HTTP/1.1\r\nhost: a.example\r\n\r\n",
            "400 Bad Request",
            "bad_request",
            "the request target has a space",
        ),
        (
            "GET /a HTTP/1.2\r\nhost: a.example\r\n\r\n",
            "400 Bad Request",
            "bad_request",
            "the request line must be",
        ),
        (
            "GET /a HTTP/1.1\r\nhost: a.example\r\nhost: b.example\r\n\r\n",
            "400 Bad Request",
            "bad_request",
            "there is more than one host field",
        ),
        (
            &format!("GET /a HTTP/1.1\r\nhost: a.example\r\nx: {long}\r\n\r\n"),
            "431 Request Header Fields Too Large",
            "fields_too_large",
            "a field is longer than limits.max_field_bytes",
        ),
    ] {
        let logged = Logged::new(Rig::start(ANYWHERE), 0.0);
        let mut client = logged.rig.client().await;
        client.write(request).await;
        let answer = client.rest().await;
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {status}\r\n")),
            "{answer}"
        );
        assert!(
            answer.contains(&format!("\"detail\":\"{detail}")),
            "{answer}"
        );
        let line = logged_as(&logged, reason, detail).await;
        let of = (&line["method"], &line["path"], &line["host"]);
        assert_eq!(of.0, "GET", "{line}");
        assert!(
            of.1.as_str()
                .is_some_and(|path| path.starts_with("/a") && !path.contains('?'))
        );
        assert_eq!(of.2, "a.example", "{line}");
    }
}

const ANYWHERE: &str = "pops: {p: {region_order: [r]}}\nservices:\n  s:\n    \
    routes: [{path_prefix: /}]\n    backends: {r: {endpoints: [\"http://127.0.0.1:1\"]}}\n";

#[tokio::test]
async fn json_in_a_query_reaches_the_backend() {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, "");
    let mut client = rig.client().await;
    client
        .write("GET /x?q={\"a\":\"<b>\"} HTTP/1.1\r\nhost: a.example\r\n\r\n")
        .await;
    let head = backend.accept().await.until("\r\n\r\n").await;
    assert!(
        head.starts_with("GET /x?q={%22a%22:%22%3Cb%3E%22} HTTP/1.1\r\n"),
        "{head}"
    );
}

#[tokio::test]
async fn a_malformed_chunk_is_a_bad_request_and_no_slow_client() {
    for retry in ["", "retry: {}"] {
        let backend = Scripted::start().await;
        let logged = Logged::new(Rig::in_front_of(backend.address, retry), 0.0);
        let mut client = logged.rig.client().await;
        client
            .write("PUT / HTTP/1.1\r\nhost: a.example\r\ntransfer-encoding: chunked\r\n\r\n1\r\nx\r\nZZ\r\n")
            .await;
        let answer = client.rest().await;
        assert!(
            answer.starts_with("HTTP/1.1 400 Bad Request\r\n"),
            "{answer}"
        );
        logged_as(&logged, "bad_request", "the body has a malformed chunk").await;
    }
}

#[tokio::test]
async fn a_response_that_does_not_pass_is_logged_and_not_held_against_its_backend() {
    let long = "x".repeat(33_000);
    for (fields, reason, detail) in [
        (
            format!("set-cookie: {long}\r\ncontent-length: 2\r\n\r\nok"),
            "response_header_too_large",
            "a field of the response is longer than upstream.max_field_bytes of the host file: 33010 bytes, 32768 are allowed",
        ),
        (
            format!("a: {long}\r\nb: {long}\r\nc: {long}\r\n\r\n"),
            "response_header_too_large",
            "the response's header is longer than upstream.max_header_bytes",
        ),
        (
            "transfer-encoding: gzip, chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n".to_owned(),
            "transfer_coding",
            "",
        ),
    ] {
        let backend = Scripted::start().await;
        let logged = Logged::new(Rig::in_front_of(backend.address, ""), 0.0);
        let mut client = logged.rig.client().await;
        client
            .write("GET / HTTP/1.1\r\nhost: a.example\r\n\r\n")
            .await;
        let mut upstream = backend.accept().await;
        upstream.head().await;
        write_unless_closed(&mut upstream, &format!("HTTP/1.1 200 OK\r\n{fields}")).await;
        let head = client.head().await;
        assert!(head.starts_with("http/1.1 502"), "{head}");
        assert!(field(&head, "x-rampmeter").starts_with(&format!("reason={reason}; ")));
        let text = client.until("}\n").await;
        assert!(text.contains(detail), "{text}");
        logged_as(&logged, reason, detail).await;
        assert_eq!(logged.rig.count("r", Tally::Unfit), 1);
        assert_eq!(logged.rig.count("r", Tally::Reset), 0);
    }
}

/// Writes `text` and ignores errors, because the agent may close the connection without reading
/// everything.
async fn write_unless_closed(wire: &mut Wire, text: &str) {
    let _ = tokio::io::AsyncWriteExt::write_all(&mut wire.0, text.as_bytes()).await;
}

#[tokio::test]
async fn the_last_hop_of_options_and_trace_is_answered_here_and_others_are_counted_down() {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, "");
    let mut client = rig.client().await;
    let asked = |method: &str, hops: u32| {
        format!("{method} / HTTP/1.1\r\nhost: a.example\r\nmax-forwards: {hops}\r\n\r\n")
    };
    client.write(&asked("OPTIONS", 0)).await;
    let head = client.head().await;
    assert!(
        head.starts_with("http/1.1 204") && head.contains("\r\nallow: get, "),
        "{head}"
    );
    client.write(&asked("TRACE", 0)).await;
    let head = client.head().await;
    assert!(head.starts_with("http/1.1 200"), "{head}");
    client.until("max-forwards: 0\r\n\r\n").await;
    client.write(&asked("OPTIONS", 5)).await;
    let head = backend.accept().await.head().await;
    assert_eq!(field(&head, "max-forwards"), "4");
}
