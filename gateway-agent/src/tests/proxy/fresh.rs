//! Tests that with `serve_fresh`, fresh cached responses are served without contacting the backend.

use std::time::Duration;

use agent_core::admit::rejection::RejectionReason;

use super::{
    GET,
    rig::{Rig, Scripted, Wire, field},
};

/// A duration longer than any test runs.
const LONG: Duration = Duration::from_secs(7 * 24 * 3600);

const FRESH: &str = "HTTP/1.1 200 OK\r\ncache-control: max-age=60\r\netag: \"1\"\r\n\
    content-length: 2\r\n\r\nok";

/// A response that is already stale, with `max-age=1` and an age of 5 seconds.
const OLD: &str = "HTTP/1.1 200 OK\r\ncache-control: max-age=1\r\nage: 5\r\netag: \"1\"\r\n\
    content-length: 2\r\n\r\nok";

async fn gateway() -> (Rig, Scripted) {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, "fallback: {serve_fresh: true}");
    (rig, backend)
}

async fn primed(response: &str) -> (Rig, Scripted, Wire) {
    let (rig, backend) = gateway().await;
    let mut client = rig.client().await;
    client.write(GET).await;
    let mut upstream = backend.accept().await;
    upstream.head().await;
    upstream.write(response).await;
    let head = client.head().await;
    assert_eq!(field(&head, "cache-status"), "rampmeter; fwd=miss; stored");
    client.until("ok").await;
    (rig, backend, upstream)
}

/// Sends `request` with `Connection: close`, and returns the whole response. The test's backend
/// does not respond.
async fn alone(rig: &Rig, request: &str) -> String {
    let request = request.replace("\r\n\r\n", "\r\nconnection: close\r\n\r\n");
    rig.ask(&request).await.to_ascii_lowercase()
}

fn with(request: &str, line: &str) -> String {
    request.replace("\r\n\r\n", &format!("\r\n{line}\r\n\r\n"))
}

#[tokio::test]
async fn a_fresh_answer_is_served_without_asking() {
    let (rig, _backend, _upstream) = primed(FRESH).await;
    let answer = alone(&rig, GET).await;
    assert!(
        answer.starts_with("http/1.1 200 ok") && answer.ends_with("\r\n\r\nok"),
        "{answer}"
    );
    assert_eq!(field(&answer, "cache-status"), "rampmeter; hit; ttl=60");
    assert_eq!(field(&answer, "age"), "0");
    assert!(
        !answer.contains("x-rampmeter"),
        "it is the backend's: {answer}"
    );
}

#[tokio::test]
async fn a_client_gets_as_much_of_it_as_it_wants() {
    let (rig, _backend, _upstream) = primed(FRESH).await;
    let head = alone(&rig, &GET.replace("GET", "HEAD")).await;
    assert!(
        head.contains("content-length: 2\r\n") && head.ends_with("\r\n\r\n"),
        "{head}"
    );
    let known = alone(&rig, &with(GET, "if-none-match: \"0\", W/\"1\"")).await;
    assert!(
        known.starts_with("http/1.1 304") && known.ends_with("\r\n\r\n"),
        "{known}"
    );
    assert_eq!(field(&known, "etag"), "\"1\"");
    let part = alone(&rig, &with(GET, "range: bytes=1-")).await;
    assert!(
        part.starts_with("http/1.1 206") && part.ends_with("\r\n\r\nk"),
        "{part}"
    );
    assert_eq!(field(&part, "content-range"), "bytes 1-1/2");
    let beyond = alone(&rig, &with(GET, "range: bytes=2-")).await;
    assert!(beyond.starts_with("http/1.1 416"), "{beyond}");
    assert_eq!(field(&beyond, "content-range"), "bytes */2");
}

#[tokio::test]
async fn only_if_cached_gets_what_is_kept_or_a_time_out() {
    let (rig, _backend, _upstream) = primed(FRESH).await;
    let only = with(GET, "cache-control: only-if-cached");
    assert!(alone(&rig, &only).await.ends_with("\r\n\r\nok"));
    let missed = alone(&rig, &only.replace("GET / ", "GET /other ")).await;
    assert!(missed.starts_with("http/1.1 504"), "{missed}");
    assert_eq!(field(&missed, "x-rampmeter"), "reason=only_if_cached");
}

#[tokio::test]
async fn a_stale_answer_is_asked_about_and_renewed() {
    let (rig, _backend, mut upstream) = primed(OLD).await;
    let mut client = rig.client().await;
    client.write(&with(GET, "if-none-match: \"0\"")).await;
    let asked = upstream.head().await;
    assert!(asked.contains("\r\nif-none-match: \"1\"\r\n"), "{asked}");
    upstream
        .write(
            "HTTP/1.1 304 Not Modified\r\ncache-control: max-age=60\r\netag: \"1\"\r\n\
             x-new: 1\r\n\r\n",
        )
        .await;
    let head = client.head().await;
    assert!(head.starts_with("http/1.1 200 ok"), "{head}");
    let status = field(&head, "cache-status");
    assert_eq!(
        status,
        "rampmeter; fwd=stale; fwd-status=304; stored; ttl=60"
    );
    client.until("ok").await;
    let answer = alone(&rig, GET).await;
    assert_eq!(field(&answer, "x-new"), "1");
    assert_eq!(field(&answer, "age"), "0");
}

#[tokio::test]
async fn a_stale_answer_serves_while_a_newer_one_is_fetched() {
    let old = with(OLD, "cache-control: stale-while-revalidate=60");
    let (rig, _backend, mut upstream) = primed(&old).await;
    let answer = alone(&rig, GET).await;
    assert!(answer.ends_with("\r\n\r\nok"), "{answer}");
    assert!(field(&answer, "cache-status").ends_with("; detail=stale-while-revalidate"));
    let asked = upstream.head().await;
    assert!(asked.contains("\r\nif-none-match: \"1\"\r\n"), "{asked}");
    upstream
        .write(&FRESH.replace("\r\n\r\nok", "\r\n\r\nno"))
        .await;
    rig.in_flight(0).await;
    let answer = alone(&rig, GET).await;
    assert!(answer.ends_with("\r\n\r\nno"), "{answer}");
}

#[tokio::test]
async fn concurrent_misses_ask_once() {
    let (rig, backend) = gateway().await;
    let mut clients = Vec::new();
    for _ in 0..20 {
        let mut client = rig.client().await;
        client.write(GET).await;
        clients.push(client);
    }
    let mut upstream = backend.accept().await;
    upstream.head().await;
    upstream.write(FRESH).await;
    // The backend responds only once, so all clients must be served from that one response.
    for client in &mut clients {
        client.until("ok").await;
    }
    assert_eq!(rig.kept().1, 1);
}

#[tokio::test]
async fn requests_do_not_wait_for_an_answer_that_will_not_be_kept() {
    let (rig, backend) = gateway().await;
    let mut first = rig.client().await;
    first.write(GET).await;
    let mut upstream = backend.accept().await;
    upstream.head().await;
    let mut second = rig.client().await;
    second.write(GET).await;
    upstream
        .write("HTTP/1.1 200 OK\r\ncache-control: no-store\r\ncontent-length: 2\r\n\r\n")
        .await;
    // The second request is forwarded even though the first response's body has not arrived.
    let mut other = backend.accept().await;
    other.head().await;
    let mut third = rig.client().await;
    third.write(GET).await;
    let mut another = backend.accept().await;
    another.head().await;
}

#[tokio::test]
async fn waiting_requests_are_released_when_the_first_fails_or_leaves() {
    for leaves in [true, false] {
        let (rig, backend) = gateway().await;
        let mut first = rig.client().await;
        first.write(GET).await;
        let mut upstream = backend.accept().await;
        upstream.head().await;
        let mut second = rig.client().await;
        second.write(GET).await;
        if leaves {
            drop(first);
        } else {
            upstream.write("nonsense\r\n\r\n").await;
            first.head().await;
        }
        let mut other = backend.accept().await;
        other.head().await;
        other.write(FRESH).await;
        second.until("ok").await;
    }
}

#[tokio::test]
async fn cve_2025_4366_the_body_of_a_get_is_never_the_next_request() {
    let (rig, _backend, mut upstream) = primed(FRESH).await;
    let evil = "GET /evil HTTP/1.1\r\nhost: a.example\r\n\r\n";
    let smuggled = with(GET, &format!("content-length: {}", evil.len())) + evil;
    // A GET with a body is forwarded with its body, even though a response is cached.
    let mut client = rig.client().await;
    client.write(&smuggled).await;
    let head = upstream.head().await;
    assert!(head.starts_with("get / "), "{head}");
    assert_eq!(upstream.until(evil).await, evil);
    upstream.write(FRESH).await;
    client.until("ok").await;
    client.write(GET).await;
    let head = client.head().await;
    assert!(head.contains("cache-status: rampmeter; hit"), "{head}");
    assert_eq!(client.until("ok").await, "ok");
    // If the agent responds without reading the body, the body is not treated as a request either.
    rig.refuse("r", RejectionReason::Open, LONG);
    let mut client = rig.client().await;
    client.write(&smuggled).await;
    client
        .write(&with(
            &GET.replace("GET / ", "POST / "),
            "connection: close",
        ))
        .await;
    let answers = client.rest().await;
    let count = answers.matches("HTTP/1.1 503").count();
    assert!((1..=2).contains(&count), "{answers}");
    assert_eq!(answers.matches("HTTP/1.1 ").count(), count, "{answers}");
}

#[tokio::test]
async fn a_cookie_that_comes_with_a_confirmation_is_for_its_client_only() {
    // In the second case, the cached response is `public`, but the revalidation response does not
    // repeat that.
    for (before, again) in [
        ("max-age=1", "cache-control: max-age=60\r\n"),
        ("public, max-age=9", ""),
    ] {
        let old = OLD.replace("max-age=1", before).replace("age: 5", "age: 9");
        let (rig, _backend, mut upstream) = primed(&old).await;
        for user in ["ann", "bob"] {
            let mut client = rig.client().await;
            client.write(GET).await;
            upstream.head().await;
            let unchanged = format!(
                "HTTP/1.1 304 Not Modified\r\n{again}etag: \"1\"\r\nset-cookie: sid={user}\r\n\r\n"
            );
            upstream.write(&unchanged).await;
            let head = client.head().await;
            let cookie = format!("set-cookie: sid={user}\r\n");
            assert!(head.contains(&cookie), "{head}");
            client.until("ok").await;
        }
    }
}

#[tokio::test]
async fn an_answer_outlasts_a_new_file_unless_its_request_or_its_credentials_change() {
    for (change, is_kept) in [
        ("}\n    retry: {}", true),
        ("}\n    host_header: other.test", false),
        ("}\n    request_headers: {set: {x-shop: b}}", false),
        (", credential_headers: [x-customer]}", false),
    ] {
        let (rig, backend, _upstream) = primed(&OLD.replace("max-age=1", "max-age=600")).await;
        let settings = format!("fallback: {{serve_fresh: true{change}");
        rig.configure(&super::rig::fleet(&[("r", backend.address)], &settings));
        let mut client = rig.client().await;
        client
            .write(&GET.replace("host:", "cache-control: only-if-cached\r\nhost:"))
            .await;
        assert_eq!(
            client.head().await.starts_with("http/1.1 200"),
            is_kept,
            "{change}"
        );
    }
}
