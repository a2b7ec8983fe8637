//! Tests that the access log says why a request was diverted from its preferred region.

use std::time::Duration;

use agent_core::admit::{counts::diversion::DiversionReason, rejection::RejectionReason};
use serde_json::Value;

use super::{
    super::{
        GET, OK,
        rig::{Rig, Scripted, fleet},
    },
    log::Logged,
};

/// Returns the log line of a request that region `far` serves after `at_near` has handled it in the
/// near region.
async fn line_after(
    prepare: impl FnOnce(&Rig),
    at_near: impl AsyncFnOnce(&Scripted),
    reason: DiversionReason,
) -> Value {
    let near = Scripted::start().await;
    let far = Scripted::start().await;
    let regions = [("near", near.address), ("far", far.address)];
    let logged = Logged::new(Rig::start(&fleet(&regions, "")), 1.0);
    prepare(&logged.rig);
    let mut client = logged.rig.client().await;
    client.write(GET).await;
    at_near(&near).await;
    let mut upstream = far.accept().await;
    upstream.head().await;
    upstream.write(OK).await;
    client.until("ok").await;
    assert_eq!(logged.rig.diverted("near", reason).moved, 1);
    let line = logged.line().await;
    assert_eq!(line["backend"], "s/far", "{line}");
    assert_eq!(line["moved_from"], "s/near", "{line}");
    line
}

#[tokio::test]
async fn a_request_that_the_gate_moved() {
    let open = |rig: &Rig| rig.refuse("near", RejectionReason::Local, Duration::from_secs(60));
    let line = line_after(open, async |_| {}, DiversionReason::LocalOpen).await;
    assert_eq!(line["moved_reason"], "local_open");
    assert_eq!(line["attempts"], 1);
}

#[tokio::test]
async fn a_request_that_its_first_region_refused() {
    let refuse = async |near: &Scripted| {
        let mut upstream = near.accept().await;
        upstream.head().await;
        let answer = "HTTP/1.1 429 Too Many Requests\r\ncontent-length: 0\r\n\r\n";
        upstream.write(answer).await;
    };
    let line = line_after(|_| {}, refuse, DiversionReason::AfterRefusal).await;
    assert_eq!(line["moved_reason"], "after_refusal");
    assert_eq!(line["attempts"], 2);
}

#[tokio::test]
async fn a_request_whose_connection_broke() {
    let hang_up = async |near: &Scripted| {
        near.accept().await.head().await;
    };
    let line = line_after(|_| {}, hang_up, DiversionReason::AfterFailure).await;
    assert_eq!(line["moved_reason"], "after_failure");
}

#[tokio::test]
async fn a_request_that_no_region_takes_is_counted_once_and_not_logged_as_moved() {
    for (limits, reason) in [
        ("max_concurrency: 1", "limit"),
        ("max_connections: 1", "limit"),
        (
            "max_concurrency: 1, max_queue: 1, queue_timeout: 10ms",
            "queue_timeout",
        ),
    ] {
        let settings = format!("limits: {{{limits}}}");
        let (rig, _client, _upstream) = Rig::with_request(&settings, GET).await;
        let logged = Logged::new(rig, 1.0);
        let mut client = logged.rig.client().await;
        client.write(GET).await;
        let line = logged.line().await;
        assert_eq!(line["reason"], reason, "{line}");
        assert_eq!(line.get("moved_reason"), None, "{line}");
        let diverted = logged.rig.diverted("r", DiversionReason::Limit);
        assert_eq!((diverted.moved, diverted.refused), (0, 1), "{limits}");
    }
}
