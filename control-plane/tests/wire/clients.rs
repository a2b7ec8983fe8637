//! Tests behaviour that ordinary clients rely on: many calls on one connection, health watchers,
//! and both HTTP/1 and HTTP/2.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use rampmeter_api::v1;
use tokio::time::timeout;
use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};

use crate::{
    harness::{FLEET, Replica, SOON},
    ports::ask,
};

#[tokio::test(flavor = "multi_thread")]
async fn one_connection_carries_a_hundred_watchers_and_a_hundred_calls() {
    let replica = Replica::alone(FLEET).await;
    replica.agent("a", "fra1").await;
    let fleet = replica.fleet().await;
    let watchers = join_all((0..100).map(async |_| {
        let request = v1::WatchBackendsRequest::default();
        let watching = fleet.clone().watch_backends(request).await;
        let mut watching = watching.expect("there is room").into_inner();
        watching.message().await.expect("no error").expect("news");
        watching
    }));
    let watchers = timeout(SOON, watchers).await.expect("each gets a message");
    let calls = (0..100).map(async |_| fleet.clone().get_fleet(v1::GetFleetRequest {}).await);
    let answers = timeout(SOON, join_all(calls)).await.expect("in time");
    for answer in answers {
        answer.expect("an answer");
    }
    drop(watchers);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_health_watcher_is_notified_of_the_end_and_does_not_delay_it() {
    let replica = Replica::alone(FLEET).await;
    let mut health = HealthClient::new(replica.channel().await);
    let mut watch = async |service: &str| {
        let service = service.to_owned();
        let watching = health.watch(HealthCheckRequest { service }).await;
        watching.expect("it is watched").into_inner()
    };
    let mut known = watch("rampmeter.v1.AgentService").await;
    let mut unknown = watch("shop.Payments").await;
    for (watched, first) in [
        (&mut known, ServingStatus::Serving),
        (&mut unknown, ServingStatus::ServiceUnknown),
    ] {
        let status = watched.message().await.expect("no error").expect("one");
        assert_eq!(status.status(), first);
    }
    let started = Instant::now();
    let read_to_the_end = async {
        for watched in [&mut known, &mut unknown] {
            let mut last = None;
            while let Some(status) = watched.message().await.expect("it ends well") {
                last = Some(status.status());
            }
            assert_eq!(last, Some(ServingStatus::NotServing));
        }
    };
    let ((), ()) = tokio::join!(replica.stop(), read_to_the_end);
    assert!(started.elapsed() < Duration::from_secs(4), "{started:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_method_gets_the_list_of_allowed_ones() {
    let replica = Replica::alone(FLEET).await;
    let answer = ask(replica.http, "DELETE", "/metrics").await;
    assert!(answer.starts_with("HTTP/1.1 405"), "{answer}");
    assert!(answer.contains("allow: GET, HEAD\r\n"), "{answer}");
}
