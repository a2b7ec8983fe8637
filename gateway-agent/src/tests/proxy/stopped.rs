//! Tests how many endpoints a request tries if they refuse connections.

use std::net::SocketAddr;

use agent_core::admit::counts::recorder::Tally;
use http::StatusCode;

use super::{
    GET,
    endpoints::Same,
    other_endpoint::{POST, near_and_far, status, with_far},
    retries::{endpoints, nobody},
    rig::Rig,
};

const NO_EJECTION: &str = "ejection: {consecutive_failures: 0}";

fn stopped(count: usize) -> Vec<SocketAddr> {
    Vec::from_iter((0..count).map(|_| nobody()))
}

#[tokio::test]
async fn a_request_finds_the_last_running_endpoint_without_using_up_its_retries() {
    let running = Same::start(StatusCode::OK).await;
    let far = Same::start(StatusCode::OK).await;
    let near = [stopped(6), vec![running.address]].concat();
    for request in [POST, GET] {
        for _ in 0..8 {
            let alone = Rig::start(&endpoints(&near, NO_EJECTION));
            let with_standby = Rig::start(&near_and_far(&near, &far, NO_EJECTION));
            for rig in [alone, with_standby, with_far(&near, &far, NO_EJECTION)] {
                assert_eq!(status(&rig, request).await, "200");
            }
        }
    }
    assert_eq!((running.requests(), far.requests()), (48, 0));
}

#[tokio::test]
async fn a_write_leaves_an_interchangeable_region_that_refuses_connections_after_a_few_attempts() {
    for (count, attempts) in [(1, 1), (3, 3), (30, 8)] {
        let far = Same::start(StatusCode::OK).await;
        let rig = with_far(&stopped(count), &far, "");
        assert_eq!(status(&rig, POST).await, "200");
        let retries = rig.count("r", Tally::Retry) + rig.count("far", Tally::Retry);
        assert_eq!((retries, far.requests()), (attempts, 1), "{count}");
    }
}

#[tokio::test]
async fn a_request_tries_each_stopped_endpoint_once_unless_retries_are_off() {
    for (settings, retries) in [("", 4), ("retry: {max_retries: 0}", 0)] {
        let rig = Rig::start(&endpoints(&stopped(5), settings));
        assert_eq!(status(&rig, POST).await, "502");
        assert_eq!(rig.count("r", Tally::Retry), retries, "{settings}");
    }
}

#[tokio::test]
async fn a_retry_uses_an_unhealthy_endpoint_only_if_none_is_healthy() {
    for settings in ["", "retry: {}", "timeouts: {wait_for_endpoint: 500ms}"] {
        let passive = Same::start(StatusCode::OK).await;
        let rig = Rig::start(&endpoints(&[nobody(), passive.address], settings));
        let addresses = &rig.backend("r").shared.addresses;
        for (all_fail, expected) in [(false, "502"), (true, "200")] {
            for target in addresses.targets().iter() {
                addresses.set_failing(target, all_fail || target.address == Some(passive.address));
            }
            assert_eq!(status(&rig, POST).await, expected, "{settings}");
            assert_eq!(passive.requests(), usize::from(all_fail), "{settings}");
        }
    }
}
