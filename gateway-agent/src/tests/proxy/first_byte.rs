//! Tests of streamed responses whose headers arrive before the backend has done its work.

use agent_core::admit::counts::recorder::Tally;

use super::{
    GET,
    backpressure::{answer, holds, limit, sent, serves},
    rig::{Rig, Scripted, Wire, fleet},
};

const POST: &str = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n";
const EVENTS: &str = "text/event-stream";
const TOKEN: &str = "5\r\ntoken\r\n";
const END: &str = "0\r\n\r\n";
const SLOW: &str = "breaker: {slow_call_duration: 1s}";

/// Accepts a request, and responds with the headers of a stream.
async fn begin(backend: &Scripted, media_type: &str) -> Wire {
    let mut upstream = backend.accept().await;
    upstream.head().await;
    let framing = "connection: close\r\ntransfer-encoding: chunked";
    let head = format!("HTTP/1.1 200 OK\r\ncontent-type: {media_type}\r\n{framing}\r\n\r\n");
    upstream.write(&head).await;
    upstream
}

/// Opens a stream, and waits until the client has its headers.
async fn open(rig: &Rig, backend: &Scripted, request: &str, media_type: &str) -> (Wire, Wire) {
    let mut client = sent(rig, request).await;
    let upstream = begin(backend, media_type).await;
    assert!(client.head().await.starts_with("http/1.1 200"));
    (client, upstream)
}

async fn finish((mut client, mut upstream): (Wire, Wire)) {
    upstream.write(&format!("{TOKEN}{END}")).await;
    client.until("token").await;
    client.until(END).await;
}

/// Starts an agent whose backend has finished three event streams in response to `request`.
async fn taught(settings: &str, request: &str) -> (Rig, Scripted) {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, settings);
    for _ in 0..3 {
        finish(open(&rig, &backend, request, EVENTS).await).await;
    }
    (rig, backend)
}

#[tokio::test]
async fn work_without_a_first_byte_is_overdue_and_then_abandoned() {
    let repeatable = format!("routes: [{{path_prefix: /, repeatable: true}}]\n    {SLOW}");
    for settings in [SLOW, &repeatable] {
        let (rig, backend) = taught(settings, POST).await;
        let (client, _upstream) = open(&rig, &backend, POST, EVENTS).await;
        rig.counted("r", Tally::Overdue, 1).await;
        drop(client);
        rig.counted("r", Tally::Abandoned, 1).await;
        assert_eq!(rig.served(Tally::Abandoned), 1);
    }
}

#[tokio::test]
async fn work_keeps_its_slot_until_its_first_byte() {
    let (rig, backend) = taught(SLOW, POST).await;
    limit(&rig, "r", 1);
    let (mut client, mut upstream) = open(&rig, &backend, POST, EVENTS).await;
    rig.counted("r", Tally::Overdue, 1).await;
    let second = sent(&rig, GET).await;
    holds(&rig, "r", 1).await;
    upstream.write(TOKEN).await;
    client.until("token").await;
    serves(&backend, second).await;
}

#[tokio::test]
async fn a_silent_subscription_triggers_nothing() {
    let declared = "routes: [{path_prefix: /, timeouts: {first_byte: 0s}}]";
    for (settings, request, media_type) in [
        ("", GET, EVENTS),
        ("", GET, "application/json"),
        ("", POST, "multipart/mixed"),
        (declared, POST, EVENTS),
    ] {
        let (rig, backend) = taught(settings, request).await;
        limit(&rig, "r", 1);
        let (left, _upstream) = open(&rig, &backend, request, media_type).await;
        let stays = open(&rig, &backend, request, media_type).await;
        serves(&backend, sent(&rig, GET).await).await;
        drop(left);
        rig.counted("r", Tally::ClientGone, 1).await;
        finish(stays).await;
        assert_eq!(rig.served(Tally::Abandoned), 0);
    }
}

#[tokio::test]
async fn an_export_occupies_a_slot_until_it_ends_or_falls_idle() {
    let backend = Scripted::start().await;
    let file = fleet(
        &[("r", backend.address)],
        "breaker: {slow_call_duration: 1500ms}",
    );
    let rig = Rig::with_held_clock(&file);
    let export = async || {
        let (mut client, mut upstream) = open(&rig, &backend, GET, "text/csv").await;
        upstream.write(TOKEN).await;
        client.until("token").await;
        (client, upstream)
    };
    let lessons = [export().await, export().await, export().await];
    // A request that becomes overdue shows that enough time has passed.
    let mut slow = sent(&rig, GET).await;
    rig.in_flight(4).await;
    let mut upstream = backend.accept().await;
    upstream.head().await;
    rig.while_time_passes(rig.counted("r", Tally::Overdue, 1))
        .await;
    answer(upstream).await;
    slow.head().await;
    for lesson in lessons {
        finish(lesson).await;
    }
    limit(&rig, "r", 1);
    let running = export().await;
    let (_idle, ()) = tokio::join!(export(), async {
        holds(&rig, "r", 1).await;
        finish(running).await;
    });
    let page = sent(&rig, GET).await;
    holds(&rig, "r", 1).await;
    rig.while_time_passes(holds(&rig, "r", 0)).await;
    serves(&backend, page).await;
}

#[tokio::test]
async fn a_first_byte_timeout_moves_only_a_repeatable_request() {
    for repeatable in [true, false] {
        let near = Scripted::start().await;
        let far = Scripted::start().await;
        let route = format!(
            "routes: [{{path: /, repeatable: {repeatable}, timeouts: {{first_byte: 200ms}}}}]"
        );
        let rig =
            Rig::with_held_clock(&fleet(&[("r", near.address), ("far", far.address)], &route));
        let mut client = sent(&rig, POST).await;
        let mut silent = begin(&near, EVENTS).await;
        assert_eq!(rig.while_time_passes(silent.rest()).await, "");
        if repeatable {
            rig.while_time_passes(rig.counted("far", Tally::Retry, 1))
                .await;
            finish((client, begin(&far, EVENTS).await)).await;
        } else {
            assert!(client.head().await.starts_with("http/1.1 504"));
        }
        rig.counted("r", Tally::Timeout, 1).await;
    }
}
