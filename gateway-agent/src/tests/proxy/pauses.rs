//! Tests of long-running responses: which timeouts end them, and whether the client or the backend
//! is blamed.

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use fleet_client::admit::counts::recorder::Tally;
use fleet_config::HostLimits;

use super::{
    GET,
    rig::{Rig, Scripted, fleet, local},
};
use crate::{config::host::Host, core::Edge};

const CHUNKED: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n";
const SIZED: &str = "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nok";

/// Starts an agent in front of region `r`, with a body idle timeout of 100 ms.
fn rig(backend: &Scripted, set_by_file: bool) -> Rig {
    let limits = HostLimits {
        body_idle_timeout: Duration::from_millis(100),
        body_idle_ends_streams: set_by_file,
        ..HostLimits::default()
    };
    let host = Host {
        limits,
        ..Host::default()
    };
    let edge = Edge {
        host: Arc::new(ArcSwap::from_pointee(host)),
        ..Edge::default()
    };
    let rig = Rig::on(&[local()], &edge);
    rig.configure(&fleet(&[("r", backend.address)], ""));
    rig
}

#[tokio::test]
async fn a_body_that_owes_something_is_ended_where_one_without_a_length_may_pause() {
    let backend = Scripted::start().await;
    let rig = rig(&backend, false);
    let mut watch = rig.client().await;
    watch.write(GET).await;
    let mut events = backend.accept().await;
    events.head().await;
    events.write(CHUNKED).await;
    watch.until("ok\r\n").await;
    // Let a later response time out, which shows that the event stream has paused for longer than
    // the body timeout.
    let mut later = rig.client().await;
    later.write(GET).await;
    let mut upstream = backend.accept().await;
    upstream.head().await;
    upstream.write(SIZED).await;
    assert!(later.rest().await.ends_with("ok"));
    assert_eq!(rig.count("r", Tally::Timeout), 1, "the later one");
    events.write("5\r\nevent\r\n0\r\n\r\n").await;
    watch.until("event\r\n0\r\n\r\n").await;
    assert_eq!(rig.count("r", Tally::Success), 1);
}

#[tokio::test]
async fn a_file_that_sets_the_idle_time_means_streams_too_and_that_is_no_failure() {
    let backend = Scripted::start().await;
    let rig = rig(&backend, true);
    let mut watch = rig.client().await;
    watch.write(GET).await;
    let mut events = backend.accept().await;
    events.head().await;
    events.write(CHUNKED).await;
    assert!(watch.rest().await.ends_with("ok\r\n"));
    rig.settled(Tally::ClientGone).await;
}

#[tokio::test]
async fn a_total_that_a_file_sets_ends_a_body_that_comes_on_and_that_is_no_failure() {
    for response in [CHUNKED, SIZED] {
        let backend = Scripted::start().await;
        let rig = Rig::with_held_clock(&fleet(
            &[("r", backend.address)],
            "timeouts: {total: 100ms}",
        ));
        let mut client = rig.client().await;
        client.write(GET).await;
        let mut upstream = backend.accept().await;
        upstream.head().await;
        upstream.write(response).await;
        client.until("\nok").await;
        rig.while_time_passes(client.rest()).await;
        rig.settled(Tally::ClientGone).await;
    }
}
