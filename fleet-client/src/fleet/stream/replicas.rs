//! Looks for a better control plane replica than the connected one. The current stream stays open
//! until one is found.

use std::time::Duration;

use breaker_core::shed::ShedKey;
use tokio::time::{Instant, sleep, timeout};
use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};

use super::{ControlPlane, PATIENCE};
use crate::{
    dice::uniform,
    fleet::{drive::Shared, local::Identity},
};

/// The initial pause between searches for a control plane replica that can reach its store, while
/// the connected replica cannot. The pause doubles up to `MAX_STORE_PAUSE`, and gets up to 100 % of
/// jitter.
const FIRST_STORE_PAUSE: Duration = Duration::from_secs(1);
const MAX_STORE_PAUSE: Duration = Duration::from_secs(16);

/// The initial pause between searches for a replica that is nearer, or that spreads agents more
/// evenly. The pause doubles up to `MAX_SPREAD_PAUSE`, and gets up to 100 % of jitter.
const FIRST_SPREAD_PAUSE: Duration = Duration::from_secs(30);
const MAX_SPREAD_PAUSE: Duration = Duration::from_secs(300);

/// A replica counts as one of the nearest if its response time is at most
/// `fastest * AS_NEAR_FACTOR + AS_NEAR_EXTRA`, where `fastest` is the best response time of any
/// replica.
const AS_NEAR_FACTOR: f64 = 1.5;
const AS_NEAR_EXTRA: Duration = Duration::from_millis(20);

/// The gRPC service whose health check returns SERVING only while the replica can reach its store.
const NEEDS_STORE: &str = "rampmeter.v1.OperatorService";

/// Finds a control plane replica to move to when the connected replica cannot reach its store.
/// Waits until another replica can reach the store, and returns that replica's index in `planes`.
///
/// Often no replica can, because a store outage affects all of them. The connected address is also
/// a candidate, because it may be a load balancer in front of several replicas.
pub(super) async fn with_store(control: &Shared, planes: &[ControlPlane]) -> usize {
    let lacks_store = || control.lock().status.store_unavailable;
    let mut pause = FIRST_STORE_PAUSE;
    loop {
        while !lacks_store() {
            pause = FIRST_STORE_PAUSE;
            sleep(pause).await;
        }
        sleep(pause.mul_f64(1.0 + uniform())).await;
        pause = (2 * pause).min(MAX_STORE_PAUSE);
        let who = control.lock().identity.clone();
        for (place, plane) in planes.iter().enumerate() {
            if lacks_store() && check(plane, &who).await.is_some() {
                // Wait before moving to the other replica. If the store has only just recovered,
                // the connected replica will also reach it during this pause, and no move is
                // needed.
                sleep(FIRST_STORE_PAUSE).await;
                if lacks_store() {
                    return place;
                }
            }
        }
    }
}

/// Searches periodically for a control plane replica that is nearer than the `connected` one or
/// spreads agents more evenly, and returns its index once one is found.
///
/// When all replicas have responded to a search, `is_settled` is set. That ends the searches, even
/// after the agent has moved.
pub(super) async fn own(
    control: &Shared,
    planes: &[ControlPlane],
    connected: usize,
    is_settled: &mut bool,
) -> usize {
    let mut pause = FIRST_SPREAD_PAUSE;
    while planes.len() > 1 && !*is_settled {
        sleep(pause.mul_f64(1.0 + uniform())).await;
        pause = (2 * pause).min(MAX_SPREAD_PAUSE);
        let who = control.lock().identity.clone();
        let mut times = Vec::new();
        for plane in planes {
            times.push((plane.address(), check(plane, &who).await));
        }
        *is_settled = times.iter().all(|(_, time)| time.is_some());
        if let Some(place) = choose(who.agent.as_str(), &times).filter(|at| *at != connected) {
            return place;
        }
    }
    std::future::pending().await
}

/// Picks the control plane replica that this agent should use, by rendezvous hashing among those
/// with the shortest response `times`. The hashing spreads agents evenly, and adding or removing a
/// replica moves only that replica's agents.
fn choose(agent: &str, times: &[(&str, Option<Duration>)]) -> Option<usize> {
    let nearest = times.iter().filter_map(|(_, time)| *time).min()?;
    let near = nearest.mul_f64(AS_NEAR_FACTOR) + AS_NEAR_EXTRA;
    let rank = |at: &usize| {
        let address = ShedKey::of(times[*at].0.as_bytes());
        ShedKey::of(agent.as_bytes()).place(address, 0).to_bits()
    };
    let is_near = |at: &usize| times[*at].1.is_some_and(|time| time <= near);
    (0..times.len()).filter(is_near).max_by_key(rank)
}

/// Sends a health check to a control plane replica and returns the response time. Returns `None` if
/// the replica does not respond or cannot reach its store.
async fn check(plane: &ControlPlane, who: &Identity) -> Option<Duration> {
    let mut client = HealthClient::new(plane.channel(who).await.ok()?);
    let service = NEEDS_STORE.to_owned();
    let asked = Instant::now();
    let answer = timeout(PATIENCE, client.check(HealthCheckRequest { service })).await;
    let status = answer.ok()?.ok()?.get_ref().status();
    (status == ServingStatus::Serving).then(|| asked.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agents_by_replica(millis: [Option<u64>; 3]) -> [usize; 3] {
        let times = millis.map(|millis| millis.map(Duration::from_millis));
        let times: Vec<_> = ["a:1", "b:1", "c:1"].into_iter().zip(times).collect();
        let mut counts = [0; 3];
        for n in 0..600 {
            counts[choose(&format!("agent-{n}"), &times).unwrap()] += 1;
        }
        counts
    }

    #[test]
    fn agents_spread_over_replicas_that_are_equally_near() {
        let counts = agents_by_replica([Some(80), Some(85), Some(100)]);
        assert!(counts.iter().all(|n| (160..240).contains(n)), "{counts:?}");
    }

    #[test]
    fn a_far_replica_and_one_without_a_store_get_no_agents() {
        assert_eq!(agents_by_replica([Some(90), Some(2), None]), [0, 600, 0]);
        assert_eq!(choose("a", &[("a:1", None)]), None);
    }
}
