//! Tests of the access log.

use std::{fs, path::PathBuf, time::Duration};

use agent_core::admit::{counts::recorder::Tally, rejection::RejectionReason};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use serde_json::Value;
use tempfile::TempDir;
use test_support::until;

use super::{
    super::{
        GET, OK,
        http2::{backend, client, full, grpc, with_trailers},
        rig::{Rig, Scripted, within},
    },
    outputs, to_file,
};
use crate::telemetry::outputs::Outputs;

/// A test agent that writes an access log to a temporary file.
pub(super) struct Logged {
    pub(super) rig: Rig,
    outputs: Outputs,
    dir: TempDir,
}

impl Logged {
    pub(super) fn new(rig: Rig, sample: f64) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let mut outputs = outputs(&rig.telemetry);
        outputs.apply(Some(&to_file(&dir.path().join("access.log"), sample)), None);
        Self { rig, outputs, dir }
    }

    fn file(&self) -> PathBuf {
        self.dir.path().join("access.log")
    }

    pub(super) fn lines(&self) -> Vec<Value> {
        let text = fs::read_to_string(self.file()).unwrap_or_default();
        let whole = &text[..text.rfind('\n').map_or(0, |end| end + 1)];
        let line = |line| serde_json::from_str(line).expect("a JSON object");
        whole.lines().map(line).collect()
    }

    /// Waits for a log line, asserts that it is the only one, and returns it.
    pub(super) async fn line(&self) -> Value {
        until("it is seen", || !self.lines().is_empty()).await;
        let mut lines = self.lines();
        assert_eq!(lines.len(), 1, "{lines:?}");
        lines.remove(0)
    }
}

#[tokio::test]
async fn a_served_request_is_a_line_with_everything_about_it() {
    let endpoint = Scripted::start().await;
    let address = endpoint.address;
    let logged = Logged::new(Rig::in_front_of(address, ""), 1.0);
    let asked = tokio::spawn(async move {
        let mut upstream = endpoint.accept().await;
        upstream.head().await;
        upstream.until("question").await;
        upstream.write(OK).await;
        upstream
    });
    let mut client = logged.rig.client().await;
    client
        .write(
            "POST /a%20b?token=secret HTTP/1.1\r\nhost: a.example:8080\r\n\
             user-agent: \"quoted\" \\ \u{e9}\r\ncontent-length: 8\r\n\r\nquestion",
        )
        .await;
    client.until("ok").await;
    let _upstream = within(asked).await.expect("no panic");
    let line = logged.line().await;
    for (key, expected) in [
        ("method", Value::from("POST")),
        ("host", "a.example:8080".into()),
        ("path", "/a%20b".into()),
        ("status", 200.into()),
        ("protocol", "HTTP/1.1".into()),
        ("client", "127.0.0.1".into()),
        ("service", "s".into()),
        ("backend", "s/r".into()),
        ("endpoint", format!("http://{address}").into()),
        ("attempts", 1.into()),
        ("request_bytes", 8.into()),
        ("response_bytes", 2.into()),
        ("user_agent", "\"quoted\" \\ \u{e9}".into()),
    ] {
        assert_eq!(line[key], expected, "{key} of {line}");
    }
    for key in ["reason", "broken", "suppressed", "trace_id", "grpc_status"] {
        assert!(line.get(key).is_none(), "{key} of {line}");
    }
    let first = line["ttfb_ms"].as_f64();
    let whole = line["duration_ms"].as_f64();
    assert!(first > Some(0.0) && first <= whole, "{line}");
    let time = line["time"].as_str().expect("text");
    let (date, of_day) = time.split_once('T').expect("RFC 3339");
    assert_eq!(
        (date.len(), of_day.len()),
        ("2026-11-25".len(), "10:00:00.000Z".len())
    );
    assert!(!line.to_string().contains("secret"), "{line}");
}

#[tokio::test]
async fn a_refusal_is_logged_with_reason_and_backend_whatever_the_sample() {
    let endpoint = Scripted::start().await;
    let logged = Logged::new(Rig::in_front_of(endpoint.address, ""), 0.0);
    let in_an_hour = Duration::from_secs(3600 * 24 * 3);
    logged.rig.refuse("r", RejectionReason::Open, in_an_hour);
    let mut client = logged.rig.client().await;
    client.write(GET).await;
    client.head().await;
    let line = logged.line().await;
    for (key, expected) in [
        ("status", Value::from(503)),
        ("reason", "open".into()),
        ("backend", "s/r".into()),
        ("decision", "3.42".into()),
        ("service", "s".into()),
        ("attempts", 0.into()),
    ] {
        assert_eq!(line[key], expected, "{key} of {line}");
    }
    assert!(line["response_bytes"].as_u64() > Some(0), "{line}");
}

#[tokio::test]
async fn unrouted_and_malformed_requests_are_logged() {
    for (request, reason, status) in [
        (
            "GET /?q HTTP/1.1\r\nhost: nobody.example\r\n\r\n",
            "unconfigured",
            503,
        ),
        ("GET / HTTP/1.1\r\nhost: a b\r\n\r\n", "bad_request", 400),
    ] {
        let logged = Logged::new(Rig::unconfigured(), 0.0);
        let mut client = logged.rig.client().await;
        client.write(request).await;
        client.head().await;
        let line = logged.line().await;
        assert_eq!(line["reason"], reason, "{line}");
        assert_eq!(
            (&line["status"], &line["path"]),
            (&status.into(), &"/".into())
        );
        assert!(line.get("service").is_none(), "{line}");
    }
}

#[tokio::test]
async fn a_response_of_http_2_is_whole_by_its_length_though_its_stream_ends_later() {
    let address = backend(|_| async {
        let first = stream::iter([Ok(Frame::data(Bytes::from_static(b"ok")))]);
        let body = StreamBody::new(first.chain(stream::pending()));
        let response = Response::builder().header("content-length", "2");
        response.body(BodyExt::boxed(body)).expect("a response")
    });
    let rig = Rig::in_front_of(address.await, "protocol: http2");
    let logged = Logged::new(rig, 1.0);
    let mut client = logged.rig.client().await;
    client.write(GET).await;
    client.until("ok").await;
    logged.rig.settled(Tally::Success).await;
    let line = logged.line().await;
    assert_eq!(
        (&line["status"], &line["response_bytes"]),
        (&200.into(), &2.into())
    );
    assert!(line.get("broken").is_none(), "{line}");
}

#[tokio::test]
async fn grpc_is_logged_with_the_status_in_its_trailers() {
    let address = backend(async |request| {
        let body = request.into_body().collect().await.expect("a body");
        assert_eq!(body.to_bytes(), "question");
        http::Response::builder()
            .header("content-type", "application/grpc")
            .body(with_trailers("answer", &[("grpc-status", "14")]))
            .expect("a response")
    })
    .await;
    // A failed gRPC status is logged regardless of the sample rate.
    let logged = Logged::new(Rig::in_front_of(address, ""), 0.0);
    let mut client = client(logged.rig.address).await;
    let response = within(client.send_request(grpc(full("question")))).await;
    let body = response.expect("an answer").into_body();
    within(body.collect()).await.expect("a body");
    let line = logged.line().await;
    for (key, expected) in [
        ("protocol", Value::from("HTTP/2")),
        ("status", 200.into()),
        ("grpc_status", 14.into()),
        ("host", "grpc.example".into()),
        ("path", "/pkg.Service/Call".into()),
        ("request_bytes", 8.into()),
        ("response_bytes", 6.into()),
    ] {
        assert_eq!(line[key], expected, "{key} of {line}");
    }
    assert!(line.get("broken").is_none(), "{line}");
}

#[tokio::test]
async fn http_2_is_told_stream_by_stream() {
    let endpoint = Scripted::start().await;
    let logged = Logged::new(Rig::in_front_of(endpoint.address, ""), 1.0);
    let mut client = client(logged.rig.address).await;
    for number in 1..=2 {
        let request = Request::get(format!("http://a.example/{number}"));
        let answer = client.send_request(request.body(full("")).expect("a request"));
        let answer = tokio::spawn(answer);
        if number == 1 {
            let mut upstream = endpoint.accept().await;
            upstream.head().await;
            upstream
                .write(&OK.replace("\r\n\r\n", "\r\nconnection: close\r\n\r\n"))
                .await;
        } else {
            let mut upstream = endpoint.accept().await;
            upstream.head().await;
            upstream.write(OK).await;
        }
        let response = within(answer).await.expect("no panic").expect("an answer");
        assert_eq!(response.status(), StatusCode::OK);
        within(response.into_body().collect())
            .await
            .expect("a body");
    }
    until("it is seen", || logged.lines().len() == 2).await;
    for (line, path) in logged.lines().iter().zip(["/1", "/2"]) {
        assert_eq!(
            (&line["path"], &line["protocol"]),
            (&path.into(), &"HTTP/2".into())
        );
    }
}

/// Sends `count` requests in quick succession, each of which the agent rejects.
async fn refusals(logged: &Logged, count: usize) {
    let mut client = logged.rig.client().await;
    for _ in 0..count {
        client.write(GET).await;
        client.until("}\n").await;
    }
}

#[tokio::test]
async fn a_sample_is_drawn_of_what_went_well() {
    let endpoint = Scripted::start().await;
    let logged = Logged::new(Rig::in_front_of(endpoint.address, ""), 0.5);
    let mut client = logged.rig.client().await;
    client.write(GET).await;
    let mut upstream = endpoint.accept().await;
    for _ in 0..200 {
        upstream.head().await;
        upstream.write(OK).await;
        client.until("ok").await;
        client.write(GET).await;
    }
    upstream.head().await;
    upstream
        .write("HTTP/1.1 500 No\r\ncontent-length: 0\r\n\r\n")
        .await;
    client.head().await;
    until("it is seen", || {
        logged.lines().iter().any(|line| line["status"] == 500)
    })
    .await;
    let lines = logged.lines().len();
    assert!((50..150).contains(&lines), "{lines}");
}

#[tokio::test]
async fn a_flood_of_refusals_does_not_flood_the_log() {
    let logged = Logged::new(Rig::unconfigured(), 1.0);
    let counts = logged.rig.telemetry.counts.clone();
    let mut client = logged.rig.client().await;
    let mut asked = 0;
    let counted = || counts.lines_written.get() + counts.lines_suppressed.get();
    within(async {
        while counts.lines_suppressed.get() == 0 {
            client.write(&GET.repeat(100)).await;
            for _ in 0..100 {
                client.until("}\n").await;
            }
            asked += 100;
        }
    })
    .await;
    until("it is seen", || counted() == asked).await;
    assert_eq!(counts.lines_dropped.get(), 0);
    // In the next second, a log line reports how many failures were suppressed.
    let suppressed = || -> u64 {
        let lines = logged.lines();
        lines
            .iter()
            .filter_map(|line| line["suppressed"].as_u64())
            .sum()
    };
    within(async {
        while suppressed() == 0 {
            refusals(&logged, 1).await;
            asked += 1;
            until("it is seen", || counted() == asked).await;
        }
    })
    .await;
    assert_eq!(suppressed(), counts.lines_suppressed.get());
}

#[tokio::test]
async fn a_file_that_was_moved_away_is_opened_anew_on_request() {
    let logged = Logged::new(Rig::unconfigured(), 1.0);
    refusals(&logged, 1).await;
    logged.line().await;
    let moved = logged.dir.path().join("access.log.1");
    fs::rename(logged.file(), &moved).expect("it is there");
    refusals(&logged, 1).await;
    let lines_of = |file| fs::read_to_string(file).map_or(0, |text| text.lines().count());
    until("it is seen", || lines_of(&moved) == 2).await;
    assert!(!logged.file().exists());

    logged.rig.telemetry.reopen();
    until("it is seen", || logged.file().exists()).await;
    refusals(&logged, 1).await;
    logged.line().await;
    assert_eq!(lines_of(&moved), 2);
}

#[tokio::test]
async fn a_file_that_cannot_be_opened_costs_lines_until_it_can() {
    let mut logged = Logged::new(Rig::unconfigured(), 1.0);
    let folder = logged.dir.path().join("folder");
    let file = folder.join("access.log");
    logged.outputs.apply(Some(&to_file(&file, 1.0)), None);
    refusals(&logged, 3).await;
    let counts = logged.rig.telemetry.counts.clone();
    until("it is seen", || counts.lines_dropped.get() == 3).await;
    fs::create_dir(folder).expect("a directory");
    logged.rig.telemetry.reopen();
    until("it is seen", || file.exists()).await;
    refusals(&logged, 1).await;
    until("it is seen", || counts.lines_written.get() == 1).await;
}

#[tokio::test]
async fn changed_outputs_apply_from_the_next_request_on() {
    let mut logged = Logged::new(Rig::unconfigured(), 1.0);
    refusals(&logged, 1).await;
    logged.line().await;
    let second = logged.dir.path().join("second.log");
    logged.outputs.apply(Some(&to_file(&second, 1.0)), None);
    refusals(&logged, 1).await;
    until("it is seen", || {
        fs::read_to_string(&second).is_ok_and(|text| text.lines().count() == 1)
    })
    .await;
    logged.outputs.apply(None, None);
    refusals(&logged, 1).await;
    logged.rig.drain();
    logged.rig.ended().await;
    // Closing the outputs waits until the queued lines are written.
    logged.outputs.close();
    let text = |file| fs::read_to_string(file).expect("it is there");
    assert_eq!(
        text(logged.dir.path().join("access.log")).lines().count(),
        1
    );
    assert_eq!(text(second).lines().count(), 1);
}

#[tokio::test]
async fn a_switch_of_protocols_is_a_line_as_soon_as_it_is_made() {
    let endpoint = Scripted::start().await;
    let logged = Logged::new(Rig::in_front_of(endpoint.address, "upgrades: [chat]"), 1.0);
    let mut client = logged.rig.client().await;
    client
        .write("GET /c HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: chat\r\n\r\n")
        .await;
    let mut upstream = endpoint.accept().await;
    upstream.head().await;
    upstream
        .write("HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: chat\r\n\r\n")
        .await;
    client.head().await;
    let line = logged.line().await;
    assert_eq!(
        (&line["status"], &line["attempts"], &line["path"]),
        (&101.into(), &1.into(), &"/c".into())
    );
    assert!(line.get("broken").is_none(), "{line}");
    client.write("it goes on").await;
    assert_eq!(upstream.until("on").await, "it goes on");
}
