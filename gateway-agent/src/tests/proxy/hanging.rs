//! Tests of requests that are hanging when their breaker opens or their endpoint is at fault.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use agent_core::admit::{counts::recorder::Tally, rejection::RejectionReason, routing::Strategy};
use fleet_rules::{breaker::TrialOutcome, plan::bands::Bands};

use super::{
    GET, OK,
    backpressure::{sent, serves},
    endpoints::{Same, ask},
    retries::endpoints,
    rig::{Rig, Scripted, Wire, fleet},
};

const POST: &str = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n";

/// An agent with two scripted regions, `r` (near) and `far`.
struct Two {
    rig: Rig,
    near: Scripted,
    far: Scripted,
}

impl Two {
    async fn start() -> Self {
        let near = Scripted::start().await;
        let far = Scripted::start().await;
        let rig = Rig::start(&fleet(&[("r", near.address), ("far", far.address)], ""));
        Self { rig, near, far }
    }

    /// Sends `request` and waits until the near region has received it. Returns the client's and
    /// the backend's connections.
    async fn hang(&self, request: &str) -> (Wire, Wire) {
        let mut client = self.rig.client().await;
        client.write(request).await;
        let mut upstream = self.near.accept().await;
        upstream.head().await;
        (client, upstream)
    }

    fn open(&self, region: &str) {
        self.rig
            .refuse(region, RejectionReason::Open, Duration::MAX);
    }
}

#[tokio::test]
async fn a_get_goes_to_another_region_after_a_second_and_a_post_stays() {
    let two = Two::start().await;
    let (mut post, mut of_post) = two.hang(POST).await;
    let (mut client, mut hung) = two.hang(GET).await;
    let opened = Instant::now();
    two.open("r");
    let mut upstream = two.far.accept().await;
    assert!(opened.elapsed() >= Duration::from_secs(1));
    upstream.head().await;
    upstream.write(OK).await;
    client.until("ok").await;
    assert_eq!(hung.rest().await, "", "the first attempt is cancelled");
    // Wait long enough for the agent to check on the POST again.
    tokio::time::sleep(Duration::from_millis(500)).await;
    of_post.write(OK).await;
    post.until("ok").await;
    assert_eq!(two.rig.count("far", Tally::Retry), 1);
    assert_eq!(two.rig.served(Tally::Failed), 0);
}

#[tokio::test]
async fn a_trial_that_hangs_is_resent_and_is_judged_by_its_own_response() {
    let outcome = async |responds: bool| {
        let two = Two::start().await;
        let lease = two.rig.grant_trial("r");
        let (client, mut hung) = two.hang(GET).await;
        serves(&two.far, client).await;
        assert_eq!(lease.outcome(), None);
        if responds {
            hung.write(OK).await;
        }
        test_support::until("the trial ends", || lease.outcome().is_some()).await;
        lease.outcome().unwrap()
    };
    let outcomes = tokio::join!(outcome(true), outcome(false));
    assert_eq!(outcomes, (TrialOutcome::Succeeded, TrialOutcome::Failed));
}

#[tokio::test]
async fn a_read_goes_to_another_region_with_its_body() {
    let two = Two::start().await;
    let read = "GET / HTTP/1.1\r\nhost: a\r\ncontent-length: 5\r\n\r\nphoto";
    let (mut client, _hung) = two.hang(read).await;
    two.open("r");
    let mut upstream = two.far.accept().await;
    upstream.until("photo").await;
    upstream.write(OK).await;
    client.until("ok").await;
}

#[tokio::test]
async fn it_is_still_answered_where_it_is_if_no_other_region_admits_it() {
    let stays = async |shut_out: fn(&Two)| {
        let two = Two::start().await;
        let (mut client, mut upstream) = two.hang(GET).await;
        shut_out(&two);
        two.open("r");
        // Wait longer than the request would take to move to another region.
        tokio::time::sleep(Duration::from_millis(1800)).await;
        upstream.write(OK).await;
        client.until("ok").await;
        assert_eq!(two.rig.count("far", Tally::Retry), 0);
    };
    tokio::join!(
        stays(|two| two.open("far")),
        stays(|two| drop(two.rig.grant_trial("far"))),
        stays(|two| {
            let no_room = Strategy::Planned(Bands::new([(0.0, 0.0), (0.0, 0.0)]));
            two.rig.steer(|_, way| way.course = no_room);
        }),
    );
}

#[tokio::test]
async fn a_get_leaves_an_unhealthy_endpoint_and_a_post_stays() {
    let dead = Scripted::start().await;
    let healthy = Scripted::start().await;
    let rig = Rig::start(&endpoints(&[dead.address, healthy.address], ""));
    let backend = rig.backend("r");
    let addresses = &backend.shared.addresses;
    let fail_only = |endpoint: &Scripted| {
        for target in addresses.targets().iter() {
            addresses.set_failing(target, target.address == Some(endpoint.address));
        }
    };
    fail_only(&healthy);
    let mut post = sent(&rig, POST).await;
    let mut of_post = dead.accept().await;
    of_post.head().await;
    let get = sent(&rig, GET).await;
    let mut of_get = dead.accept().await;
    of_get.head().await;
    fail_only(&dead);
    serves(&healthy, get).await;
    assert_eq!(of_get.rest().await, "", "the first attempt is cancelled");
    of_post.write(OK).await;
    post.until("ok").await;
    assert_eq!(rig.count("r", Tally::Retry), 1);
    assert_eq!(rig.served(Tally::Failed), 0);
}

#[tokio::test]
async fn a_get_leaves_an_ejected_endpoint_but_not_one_at_which_it_alone_waits() {
    let moves = async |is_ejected: bool, sibling_responds: bool| {
        let silent = Scripted::start().await;
        let good = Same::start(http::StatusCode::OK).await;
        let rig = Rig::start(&endpoints(&[silent.address, good.address], ""));
        let shared = &rig.backend("r").shared;
        let targets = shared.addresses.targets();
        let use_only = |used: &[SocketAddr]| {
            for target in targets.iter() {
                let is_used = target.address.is_some_and(|one| used.contains(&one));
                shared.addresses.set_failing(target, !is_used);
            }
        };
        use_only(&[good.address]);
        ask(&rig, 30).await;
        use_only(&[silent.address]);
        let mut client = sent(&rig, GET).await;
        let _hung = silent.accept().await;
        use_only(&[silent.address, good.address]);
        if is_ejected {
            let target = targets.iter().find(|t| t.address == Some(silent.address));
            (0..5).for_each(|_| shared.count_failure(target.expect("it is configured")));
        }
        if sibling_responds {
            ask(&rig, 1).await;
        }
        let wait = Duration::from_secs(if is_ejected { 10 } else { 2 });
        tokio::time::timeout(wait, client.until("ok")).await.is_ok()
    };
    let moved = tokio::join!(moves(true, false), moves(false, true), moves(false, false));
    assert_eq!(moved, (true, false, false));
}

#[tokio::test]
async fn a_get_leaves_a_region_without_a_healthy_endpoint() {
    let two = Two::start().await;
    let (client, _hung) = two.hang(GET).await;
    two.rig.backend("r").shared.avoid.set_unhealthy(true);
    serves(&two.far, client).await;
}
