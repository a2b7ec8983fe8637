//! Tests that the agent's own responses carry CORS headers when the service allows the origin.

use std::time::Duration;

use agent_core::admit::rejection::RejectionReason;

use super::rig::{Rig, Scripted, field};

const CORS: &str = "cors: {origins: [\"https://app.example.com\"], credentials: true}";

fn ask(method: &str, origin: &str, more: &str) -> String {
    format!(
        "{method} / HTTP/1.1\r\nhost: a.example\r\norigin: {origin}\r\n{more}connection: close\r\n\r\n"
    )
}

#[tokio::test]
async fn a_page_reads_why_it_is_refused_and_when_to_come_back() {
    let backend = Scripted::start().await;
    for (settings, origin, reads) in [
        (CORS, "https://app.example.com", true),
        (CORS, "https://evil.example.com", false),
        ("cors: {origins: [\"*\"]}", "https://any.example", true),
        ("", "https://app.example.com", false),
    ] {
        let rig = Rig::in_front_of(backend.address, settings);
        rig.refuse("r", RejectionReason::Open, Duration::from_secs(3600));
        let answer = rig.ask(&ask("GET", origin, "")).await.to_ascii_lowercase();
        assert!(answer.starts_with("http/1.1 503"), "{answer}");
        let allowed = answer.contains(&format!("access-control-allow-origin: {origin}\r\n"));
        assert_eq!(allowed, reads, "{settings} {answer}");
        let credentials = answer.contains("access-control-allow-credentials: true");
        assert_eq!(credentials, reads && settings == CORS, "{answer}");
    }
}

#[tokio::test]
async fn a_preflight_that_would_be_refused_lets_the_page_ask() {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, CORS);
    rig.refuse("r", RejectionReason::Open, Duration::from_secs(3600));
    let more = "access-control-request-method: PUT\r\naccess-control-request-headers: x-a\r\n";
    let answer = rig
        .ask(&ask("OPTIONS", "https://app.example.com", more))
        .await;
    assert!(answer.starts_with("HTTP/1.1 204"), "{answer}");
    assert_eq!(field(&answer, "access-control-allow-methods"), "PUT");
    assert_eq!(field(&answer, "access-control-allow-headers"), "x-a");
    assert!(field(&answer, "x-rampmeter").starts_with("reason=open"));
}

#[tokio::test]
async fn a_preflight_reaches_the_backend_of_a_route_with_methods() {
    let request = ask(
        "OPTIONS",
        "https://app.example.com",
        "access-control-request-method: PUT\r\n",
    );
    let routes = "routes: [{path_prefix: /, methods: [PUT]}]";
    let (rig, mut client, mut upstream) = Rig::with_request(routes, &request).await;
    upstream.write("HTTP/1.1 204 No Content\r\n\r\n").await;
    assert!(client.head().await.starts_with("http/1.1 204"));
    for other in [
        request.replace("PUT", "DELETE"),
        ask("OPTIONS", "https://app.example.com", ""),
    ] {
        let answer = rig.ask(&other).await;
        assert!(answer.starts_with("HTTP/1.1 404"), "{answer}");
    }
}

#[tokio::test]
async fn a_preflight_does_not_pass_an_access_rule_through_a_route_for_another_method() {
    let backend = Scripted::start().await;
    let routes = "routes: [{path_prefix: /, access: {allow: [10.0.0.0/8]}}, {path_prefix: /, methods: [GET]}]";
    let rig = Rig::in_front_of(backend.address, routes);
    let request = ask(
        "OPTIONS",
        "https://app.example.com",
        "access-control-request-method: GET\r\n",
    );
    let answer = rig.ask(&request).await;
    assert!(answer.starts_with("HTTP/1.1 403"), "{answer}");
}
