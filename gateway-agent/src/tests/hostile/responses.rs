//! Tests each limit on response headers exactly at its value and just above it, over HTTP/1 and
//! HTTP/2. Also tests the host file's other limits on backend connections.

use std::sync::Arc;

use agent_core::admit::counts::recorder::Tally;
use fleet_config::UpstreamLimits;
use http::Response;
use tokio::{sync::Barrier, time::Duration};

use super::super::{
    GET, OK,
    http2::{self, full},
    rig::{Rig, Scripted, field, fleet, within},
};

/// The size and number of the headers that hyper adds to an HTTP/2 response: `content-length: 2`
/// and `date`.
const OWN_BYTES: usize = 15 + 33;
const OWN_FIELDS: usize = 2;

type Fields = Vec<(String, String)>;

/// Returns a header whose name and value together are `bytes` long.
fn sized(name: &str, bytes: usize) -> (String, String) {
    (name.to_owned(), "y".repeat(bytes - name.len()))
}

/// Returns response headers at and just above each limit, with the status that the client should
/// get. `bytes` and `count` are the size and number of the response's other headers.
fn cases(limits: &UpstreamLimits, bytes: usize, count: usize) -> Vec<(Fields, u16)> {
    let longest = limits.max_field_bytes as usize;
    let all = limits.max_header_bytes as usize - bytes;
    let number = limits.max_headers as usize - count;
    let filled = |all: usize| -> Fields {
        let sizes = (0..all).step_by(longest).map(|at| longest.min(all - at));
        let field = |(n, size): (usize, usize)| sized(&format!("x-{n}"), size);
        sizes.enumerate().map(field).collect()
    };
    let many = |number: usize| (0..number).map(|n| sized(&format!("x-{n}"), 5));
    vec![
        (vec![sized("x", longest)], 200),
        (vec![sized("x", longest + 1)], 502),
        (filled(all), 200),
        (filled(all + 1), 502),
        (many(number).collect(), 200),
        (many(number + 1).collect(), 502),
    ]
}

/// Sends a request, and asserts that the client receives the status `expected`.
async fn ask(rig: &Rig, expected: u16, why: &str) {
    let mut client = rig.client().await;
    client.write(GET).await;
    let head = client.head().await;
    let start = format!("http/1.1 {expected}");
    assert!(head.starts_with(&start), "{why}: {head:.200}");
    if expected != 200 {
        let reason = field(&head, "x-rampmeter");
        assert!(reason.contains("reason=response_header_too_large"), "{why}");
        let text = client.until("}\n").await;
        assert!(text.contains("upstream.max_"), "{why}: {text}");
        // A response that exceeds the agent's limits does not count as a backend failure.
        assert_eq!(rig.count("r", Tally::Unfit), 1, "{why}");
        assert_eq!(rig.count("r", Tally::Reset), 0, "{why}");
    }
}

/// Returns the default limits, a lower set and a higher set.
fn all_limits() -> [UpstreamLimits; 3] {
    let small = UpstreamLimits {
        max_field_bytes: 300,
        max_header_bytes: 1 << 10,
        max_headers: 12,
        ..UpstreamLimits::default()
    };
    let large = UpstreamLimits {
        max_field_bytes: 64 << 10,
        max_header_bytes: 256 << 10,
        max_headers: 1000,
        ..UpstreamLimits::default()
    };
    [UpstreamLimits::default(), small, large]
}

#[tokio::test]
async fn a_response_of_http_1_at_each_limit_passes_and_past_it_is_a_bad_gateway() {
    for limits in all_limits() {
        for (at, (fields, status)) in cases(&limits, 15, 1).into_iter().enumerate() {
            let backend = Scripted::start().await;
            let rig = Rig::with_upstream(limits);
            rig.configure(&fleet(&[("r", backend.address)], ""));
            let lines = fields
                .iter()
                .map(|(name, value)| format!("{name}: {value}\r\n"));
            let lines: String = lines.collect();
            let answer = OK.replace("\r\n\r\n", &format!("\r\n{lines}\r\n"));
            let answering = async {
                let mut upstream = backend.accept().await;
                upstream.head().await;
                upstream.write(&answer).await;
                upstream
            };
            let why = format!("case {at} of {limits:?}");
            tokio::join!(answering, ask(&rig, status, &why));
        }
    }
}

#[tokio::test]
async fn a_response_of_http_2_at_each_limit_passes_and_past_it_is_a_bad_gateway() {
    for limits in all_limits() {
        for (at, (fields, status)) in cases(&limits, OWN_BYTES, OWN_FIELDS)
            .into_iter()
            .enumerate()
        {
            let address = http2::backend(move |_| {
                let mut answer = Response::new(full("ok"));
                for (name, value) in &fields {
                    let name = http::HeaderName::try_from(name).expect("a name");
                    let value = value.parse().expect("a value");
                    answer.headers_mut().insert(name, value);
                }
                async { answer }
            })
            .await;
            let rig = Rig::with_upstream(limits);
            rig.configure(&fleet(&[("r", address)], "protocol: http2"));
            let why = format!("case {at} of {limits:?}");
            ask(&rig, status, &why).await;
        }
    }
}

#[tokio::test]
async fn a_connection_of_http_2_has_as_many_streams_as_the_host_file_says() {
    let together = Arc::new(Barrier::new(2));
    let address = http2::backend(move |_| {
        let together = together.clone();
        async move {
            together.wait().await;
            Response::new(full("ok"))
        }
    })
    .await;
    let rig = Rig::with_upstream(UpstreamLimits {
        max_streams: 1,
        ..UpstreamLimits::default()
    });
    let settings = "protocol: http2\n    limits: {max_connections: 1}";
    rig.configure(&fleet(&[("r", address)], settings));
    let mut first = rig.client().await;
    first.write(GET).await;
    rig.in_flight(1).await;
    let second = rig.ask("GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
    let second = second.await;
    // The second request needs another connection, which the limit does not allow.
    assert!(second.contains("reason=limit"), "{second}");
}

#[tokio::test]
async fn a_connection_idles_for_as_long_as_the_host_file_says() {
    let backend = Scripted::start().await;
    let rig = Rig::with_upstream(UpstreamLimits {
        idle_timeout: Duration::from_secs(1),
        ..UpstreamLimits::default()
    });
    rig.configure(&fleet(&[("r", backend.address)], ""));
    let mut client = rig.client().await;
    client.write(GET).await;
    let mut upstream = backend.accept().await;
    upstream.head().await;
    upstream.write(OK).await;
    client.until("ok").await;
    assert_eq!(within(upstream.rest()).await, "", "it is closed");
}
