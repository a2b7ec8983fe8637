//! Tests of `limits.endpoint_concurrency`.

use agent_core::admit::counts::recorder::Tally;

use super::{
    GET,
    backpressure::{answer, sent, serves},
    retries::endpoints,
    rig::{Rig, Scripted, Wire},
};

const POST: &str = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n";
const PINNED: &str = "GET / HTTP/1.1\r\nhost: a\r\nx-user: ann\r\n\r\n";

async fn start(queue_timeout: &str) -> (Rig, [Scripted; 2]) {
    let both = [Scripted::start().await, Scripted::start().await];
    let limits = format!("limits: {{endpoint_concurrency: 1, queue_timeout: {queue_timeout}}}");
    let settings = format!("{limits}\n    affinity: header:x-user");
    let file = endpoints(&[both[0].address, both[1].address], &settings);
    (Rig::start(&file), both)
}

async fn request_at(endpoint: &Scripted) -> Wire {
    let mut upstream = endpoint.accept().await;
    upstream.head().await;
    upstream
}

/// Waits for a request. Returns its connection, its endpoint and the other endpoint.
async fn request_at_either([a, b]: &[Scripted; 2]) -> (Wire, &Scripted, &Scripted) {
    tokio::select! {
        upstream = request_at(a) => (upstream, a, b),
        upstream = request_at(b) => (upstream, b, a),
    }
}

#[tokio::test]
async fn requests_queue_for_the_endpoint_that_is_free_first() {
    let (rig, [slow, quick]) = start("60s").await;
    let mut clients = Vec::new();
    for _ in 0..10 {
        clients.push(sent(&rig, GET).await);
    }
    let _busy = request_at(&slow).await;
    for left in (0..=8).rev() {
        rig.queued(left).await;
        answer(request_at(&quick).await).await;
    }
    rig.counted("r", Tally::Success, 9).await;
}

#[tokio::test]
async fn an_unhealthy_endpoint_neither_offers_a_slot_nor_takes_one_from_the_others() {
    let (rig, both) = start("60s").await;
    let mut first = sent(&rig, POST).await;
    let (hung, dead, healthy) = request_at_either(&both).await;
    let backend = rig.backend("r");
    let addresses = &backend.shared.addresses;
    for target in addresses.targets().iter() {
        addresses.set_failing(target, target.address == Some(dead.address));
    }
    let _second = sent(&rig, POST).await;
    let busy = request_at(healthy).await;
    answer(hung).await;
    first.head().await;
    let third = sent(&rig, POST).await;
    rig.queued(1).await;
    answer(busy).await;
    serves(healthy, third).await;
}

#[tokio::test]
async fn a_request_with_affinity_waits_for_its_endpoint_and_blocks_no_other() {
    let (rig, both) = start("60s").await;
    let _first = sent(&rig, PINNED).await;
    let (busy, own, other) = request_at_either(&both).await;
    let second = sent(&rig, PINNED).await;
    rig.in_flight(2).await;
    serves(other, sent(&rig, GET).await).await;
    answer(busy).await;
    serves(own, second).await;
}

#[tokio::test]
async fn neither_affinity_nor_a_retry_exceeds_the_limit() {
    let (rig, both) = start("50ms").await;
    let _first = sent(&rig, PINNED).await;
    let (_busy, _, other) = request_at_either(&both).await;
    let pinned = sent(&rig, PINNED).await.head().await;
    assert!(pinned.contains("reason=limit"), "{pinned}");
    let mut retried = sent(&rig, GET).await;
    drop(request_at(other).await);
    assert!(retried.head().await.contains("reason=limit"));
    serves(other, sent(&rig, GET).await).await;
}
