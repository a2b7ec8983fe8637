//! Tests that a request that a backend may have processed is retried only if its method or route
//! allows it.

use http::{Response, StatusCode};

use super::{
    GET, OK,
    endpoints::Same,
    http2::{backend, client, full, grpc},
    other_endpoint::status,
    retries::{endpoints, nobody},
    rig::{Rig, Scripted, fleet, within},
};

/// Lets a retry go to the second region, where the tests look for it.
const ANY_REGION: &str = "failover: {interchangeable: true}";

/// The ways in which the first region fails. The empty string closes the connection without a
/// response.
const FAILURES: [&str; 4] = ["429 Slow", "503 Down\r\nretry-after: 1", "503 Down", ""];

/// Returns whether a second region receives the complete request after the first region fails with
/// `failure`.
async fn is_sent_again(
    (route, retry): (&str, &str),
    (method, field, bytes): (&str, &str, usize),
    failure: &str,
) -> bool {
    let near = Scripted::start().await;
    let far = Scripted::start().await;
    let settings = format!("routes: [{{path_prefix: /, {route}}}]\n    {retry}\n    {ANY_REGION}");
    let rig = Rig::start(&fleet(
        &[("near", near.address), ("far", far.address)],
        &settings,
    ));
    let mut client = rig.client().await;
    let ask = async {
        client
            .write(&format!(
                "{method} / HTTP/1.1\r\nhost: a\r\n{field}\r\ncontent-length: {bytes}\r\n\r\n{}",
                "x".repeat(bytes)
            ))
            .await;
        client.head().await
    };
    let mut is_sent_again = false;
    let serve = async {
        let mut first = near.accept().await;
        first.head().await;
        first.take(bytes).await;
        match failure {
            "" => first.end().await,
            _ => {
                first
                    .write(&format!("HTTP/1.1 {failure}\r\ncontent-length: 0\r\n\r\n"))
                    .await;
            }
        }
        let mut second = far.accept().await;
        is_sent_again = true;
        second.head().await;
        second.take(bytes).await;
        second.write(OK).await;
        std::future::pending().await
    };
    let head = tokio::select! { head = ask => head, never = serve => never };
    assert_eq!(head.starts_with("http/1.1 200"), is_sent_again, "{head}");
    is_sent_again
}

#[tokio::test]
async fn no_answer_and_no_reset_repeats_a_write_unless_its_route_says_so() {
    let retry = "retry: {}";
    let with_key = "repeatable: idempotency_key";
    let key = "idempotency-key: 7";
    for (settings, request, expected) in [
        (("", retry), ("POST", key, 2), false),
        (("", retry), ("PATCH", "a: b", 0), false),
        (("", retry), ("PUT", "a: b", 2), false),
        (("", ""), ("PUT", "a: b", 0), false),
        (("", ""), ("DELETE", "a: b", 0), false),
        (("repeatable: true", ""), ("PUT", "a: b", 2), true),
        (("repeatable: false", ""), ("GET", "a: b", 0), false),
        (("repeatable: true", retry), ("POST", "a: b", 2), true),
        (("repeatable: true", ""), ("POST", "a: b", 2), true),
        (
            ("repeatable: true", "retry: {max_retries: 0}"),
            ("POST", "a: b", 2),
            false,
        ),
        ((with_key, retry), ("POST", key, 2), true),
        ((with_key, retry), ("GET", "a: b", 0), true),
        ((with_key, retry), ("DELETE", "a: b", 0), false),
        ((with_key, retry), ("POST", "idempotency-key: ", 2), false),
        (
            (with_key, retry),
            (
                "POST",
                "idempotency-key: 7\r\nconnection: idempotency-key",
                2,
            ),
            false,
        ),
    ] {
        for failure in FAILURES {
            assert_eq!(
                is_sent_again(settings, request, failure).await,
                expected,
                "{settings:?} {request:?} {failure:?}"
            );
        }
    }
}

#[tokio::test]
async fn shadow_mode_resends_only_what_was_never_sent() {
    let settings =
        "breaker: {mode: SHADOW}\n    retry: {}\n    ejection: {consecutive_failures: 0}";
    let mut busy = Vec::new();
    for _ in 0..2 {
        busy.push(Same::start(StatusCode::SERVICE_UNAVAILABLE).await);
    }
    let all = [busy[0].address, busy[1].address, nobody()];
    let rig = Rig::start(&endpoints(&all, settings));
    for _ in 0..20 {
        assert_eq!(status(&rig, GET).await, "503");
    }
    assert_eq!(busy.iter().map(Same::requests).sum::<usize>(), 20);
}

#[tokio::test]
async fn a_repeatable_route_keeps_bodies_of_up_to_a_mebibyte() {
    let settings = ("repeatable: true", "retry: {statuses: [529]}");
    for (bytes, expected) in [(1 << 20, true), ((1 << 20) + 1, false)] {
        assert_eq!(
            is_sent_again(settings, ("POST", "a: b", bytes), "529 Overloaded").await,
            expected
        );
    }
}

#[tokio::test]
async fn a_call_is_made_again_by_its_route_or_by_a_listed_code() {
    let answers = |code, field| {
        backend(move |_| async move {
            let response = Response::builder()
                .header("grpc-status", code)
                .header(field, "2000");
            response.body(full("")).expect("a response")
        })
    };
    let listed = "retry: {grpc_codes: [UNAVAILABLE]}";
    // `expected` holds the gRPC status that the client gets after UNAVAILABLE, after a retry
    // pushback, and after a reset.
    for (route, retry, expected) in [
        ("", "retry: {}", ["14", "14", "14"]),
        ("", listed, ["0", "0", "14"]),
        ("repeatable: false", listed, ["14", "14", "14"]),
        ("repeatable: true", "", ["0", "0", "0"]),
    ] {
        let dying = Scripted::start().await;
        let all = [
            answers("14", "a").await,
            answers("14", "grpc-retry-pushback-ms").await,
            dying.address,
        ];
        tokio::spawn(async move {
            let mut wire = dying.accept().await;
            let mut byte = [0];
            let mut seen = Vec::new();
            wire.write_bytes(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await;
            while !seen.ends_with(b"message") {
                wire.fill(&mut byte).await;
                seen.extend(byte);
            }
        });
        for (near, expected) in all.into_iter().zip(expected) {
            let settings =
                format!("routes: [{{path_prefix: /, {route}}}]\n    {retry}\n    {ANY_REGION}");
            let rig = Rig::start(&fleet(
                &[("near", near), ("far", answers("0", "a").await)],
                &settings,
            ));
            let response = within(
                client(rig.address)
                    .await
                    .send_request(grpc(full("message"))),
            )
            .await;
            assert_eq!(
                response.expect("an answer").headers()["grpc-status"],
                expected,
                "{settings}"
            );
        }
    }
}

#[tokio::test]
async fn a_conflict_with_an_attempt_that_may_still_run_is_a_gateway_timeout() {
    const CONFLICT: &str = "HTTP/1.1 409 Conflict\r\ncontent-length: 0\r\n\r\n";
    let key = "idempotency-key: 7";
    for (header, first_attempt, expected) in [
        (key, "hangs", 504),
        (key, "closes", 504),
        (key, "504 Timeout", 504),
        (key, "503 Down", 409),
        (key, "409 Conflict", 409),
        ("a: b", "closes", 409),
    ] {
        let near = Scripted::start().await;
        let far = Scripted::start().await;
        let per_try = if first_attempt == "hangs" {
            "1s"
        } else {
            "20s"
        };
        let settings = format!(
            "routes: [{{path_prefix: /, repeatable: true}}]\n    retry: {{}}\n    timeouts: {{per_try: {per_try}, total: 60s}}"
        );
        let rig = Rig::with_held_clock(&fleet(
            &[("near", near.address), ("far", far.address)],
            &settings,
        ));
        let mut client = rig.client().await;
        client
            .write(&format!(
                "POST / HTTP/1.1\r\nhost: a\r\n{header}\r\ncontent-length: 2\r\n\r\nhi"
            ))
            .await;
        let mut first = near.accept().await;
        first.until("hi").await;
        match first_attempt {
            "hangs" => {}
            "closes" => first.end().await,
            status => {
                first
                    .write(&format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n"))
                    .await;
            }
        }
        if first_attempt != "409 Conflict" {
            let mut second = rig.while_time_passes(far.accept()).await;
            second.until("hi").await;
            second.write(CONFLICT).await;
        }
        let head = rig.while_time_passes(client.head()).await;
        assert!(
            head.starts_with(&format!("http/1.1 {expected}")),
            "{header} {first_attempt}: {head}"
        );
    }
}
