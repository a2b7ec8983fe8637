//! Tests load reports, drains and per-address quotas, as clients and backends see them.

use std::time::Duration;

use super::{
    GET, OK,
    rig::{Rig, Scripted, field},
};

const EVENTS: &str = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n\
                      9\r\ndata: 1\n\n\r\n";

#[tokio::test]
async fn a_backend_is_asked_for_its_load_and_the_client_does_not_see_it() {
    let (rig, mut client, mut upstream) = Rig::with_request("load_report: {}", GET).await;
    let report = "endpoint-load-metrics: TEXT application_utilization=0.75";
    upstream
        .write(&OK.replacen("\r\n", &format!("\r\n{report}\r\n"), 1))
        .await;
    let head = client.head().await;
    assert!(!head.contains("endpoint-load-metrics"), "{head}");
    assert_eq!(rig.backend("r").shared.load.take(), Some(0.75));
    client.write(GET).await;
    assert_eq!(
        field(&upstream.head().await, "endpoint-load-metrics-format"),
        "text"
    );
}

#[tokio::test]
async fn a_stream_of_events_ends_cleanly_when_its_region_is_drained() {
    let (rig, mut client, mut upstream) = Rig::with_request("timeouts: {drain: 10ms}", GET).await;
    upstream.write(EVENTS).await;
    client.until("data: 1").await;
    rig.backend("r").shared.departure.set_drained(true);
    client.until("0\r\n\r\n").await;
    rig.in_flight(0).await;
}

#[tokio::test(start_paused = true)]
async fn connections_leave_in_the_last_two_thirds_of_the_time_unless_the_drain_ends() {
    use agent_core::admit::backend::{Backend, BackendIndex, due};
    let name = fleet_rules::BackendName::parse("s/r").unwrap();
    let shared = Backend::new(
        name,
        BackendIndex(0),
        1,
        Default::default(),
        Default::default(),
    )
    .shared;
    shared.departure.configure(Duration::from_secs(30));
    shared.departure.set_drained(true);
    let all: Vec<_> = (0..200)
        .map(|_| tokio::spawn(due(shared.clone(), false)))
        .collect();
    let after = async |seconds| {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        all.iter().filter(|task| task.is_finished()).count()
    };
    assert_eq!(after(9).await, 0);
    let half = after(11).await;
    assert!((60..140).contains(&half), "{half}");
    shared.departure.set_drained(false);
    assert_eq!(after(60).await, half);
    shared.departure.set_drained(true);
    assert_eq!(after(31).await, 200);
}

#[tokio::test]
async fn a_quota_by_address_holds_over_a_clients_connections_and_no_field_changes_it() {
    let backend = Scripted::start().await;
    let quota = "quota: {rate: 0.1, burst: 1, key: client_address}";
    let rig = Rig::in_front_of(backend.address, quota);
    let mut client = rig.client().await;
    client.write(GET).await;
    let mut upstream = backend.accept().await;
    upstream.head().await;
    let forged = "GET / HTTP/1.1\r\nhost: a\r\nx-forwarded-for: 10.1.1.1\r\n\r\n";
    let mut second = rig.client().await;
    second.write(forged).await;
    assert!(second.head().await.contains("reason=quota"));

    let other = tokio::net::TcpSocket::new_v4().unwrap();
    other.bind(([127, 0, 0, 2], 0).into()).unwrap();
    let mut other = super::rig::Wire(other.connect(rig.address).await.unwrap());
    other.write(GET).await;
    backend.accept().await.head().await;
}
