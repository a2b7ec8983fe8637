//! Looks for a better control plane replica than the connected one. The current stream stays open
//! until one is found.

use std::time::Duration;

use fleet_rules::shed::ShedKey;
use tokio::time::{Instant, sleep};

use super::{
    ControlPlane,
    survey::{self, Replica},
};
use crate::{dice::uniform, fleet::drive::Shared};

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

/// How long a replica must lack its store before its agents gather at one isolated replica. A Redis
/// failover usually ends sooner, and should not move any agent.
const GATHER_AFTER: Duration = Duration::from_secs(10);
/// How long an isolated replica gets to merge its decisions after a long outage of the store. An
/// agent that moved sooner would get the decisions from before the outage.
const MERGED_WITHIN: Duration = Duration::from_secs(6);
/// The interval at which the names of all replicas are resolved.
const RESOLVE_EVERY: Duration = Duration::from_mins(5);
/// The mean interval between two routine surveys by any of a store's agents. Each agent waits this
/// long for every agent in the fleet, so the cost does not grow with the fleet.
const SURVEY_EVERY: Duration = Duration::from_secs(3);

/// Regularly resolves the names of all replicas, so that their addresses are known if DNS fails
/// together with the connected replica.
pub(super) async fn keep_resolved(planes: Vec<ControlPlane>) -> ! {
    if crate::simulation::network().is_some() {
        std::future::pending::<()>().await;
    }
    loop {
        for plane in &planes {
            // The lookup itself records the addresses.
            let _ = network::lookup(network::host_of(plane.endpoint.uri()), 0).await;
        }
        sleep(RESOLVE_EVERY).await;
    }
}

/// Waits until the agent should leave the `connected` replica, and returns the next one's index.
///
/// The search is urgent while the replica lacks its store or uses a replaced one. The connected
/// address is also a candidate, because it may be a load balancer in front of several replicas.
pub(super) async fn better(control: &Shared, planes: &[ControlPlane], connected: usize) -> usize {
    let mut pause = FIRST_STORE_PAUSE;
    let mut well_at = Instant::now();
    loop {
        let own = Replica::connected(control);
        if own.has_store && !own.status.superseded {
            pause = FIRST_STORE_PAUSE;
            sleep(pause).await;
            well_at = Instant::now();
            let agents: f64 = own
                .status
                .pops
                .iter()
                .map(|pop| f64::from(pop.agents))
                .sum();
            if agents == 0.0 || uniform() * agents > pause.div_duration_f64(SURVEY_EVERY) {
                continue;
            }
        } else {
            sleep(pause.mul_f64(1.0 + uniform())).await;
            pause = (2 * pause).min(MAX_STORE_PAUSE);
        }
        let all = survey::all(control, planes, connected).await;
        let may_gather = well_at.elapsed() >= GATHER_AFTER;
        let target = || move_to(&Replica::connected(control), connected, &all, may_gather);
        if target().is_some() {
            // Wait before moving to the other replica. If the store has only just recovered, the
            // connected replica will also reach it during this pause, and no move is needed.
            let may_merge = may_gather && own.status.isolated;
            sleep(if may_merge {
                MERGED_WITHIN
            } else {
                FIRST_STORE_PAUSE
            })
            .await;
            if let Some(index) = target() {
                return index;
            }
        }
    }
}

/// Picks the replica that serves the agent better than its `own`, if there is one.
///
/// A replica with a store is best, and a newer store beats an older one. If no replica has a store,
/// agents gather at the first isolated replica in their list, which then sees the whole fleet.
fn move_to(
    own: &Replica,
    connected: usize,
    all: &[Option<Replica>],
    may_gather: bool,
) -> Option<usize> {
    let first = |is_wanted: &dyn Fn(&Replica) -> bool| {
        all.iter()
            .position(|one| one.as_ref().is_some_and(is_wanted))
    };
    let successor = |of: &Replica| {
        let old = of.store()?;
        first(&|one| one.store().is_some_and(|new| new.supersedes(old)))
    };
    if own.has_store {
        return successor(own);
    }
    first(&|one| one.has_store && successor(one).is_none()).or_else(|| {
        first(&|one| one.status.isolated)
            .filter(|at| may_gather && (*at < connected || !own.status.isolated))
    })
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
        let own = Replica::connected(control);
        let mut times = Vec::new();
        for (plane, replica) in planes
            .iter()
            .zip(survey::all(control, planes, connected).await)
        {
            let usable = replica.filter(|one| one.has_store && !one.has_other_store_than(&own));
            times.push((plane.address(), usable.map(|one| one.response_time)));
        }
        *is_settled = times.iter().all(|(_, time)| time.is_some());
        if let Some(index) = choose(who.agent.as_str(), &times).filter(|at| *at != connected) {
            return index;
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
        ShedKey::of(agent.as_bytes()).position(address, 0).to_bits()
    };
    let is_near = |at: &usize| times[*at].1.is_some_and(|time| time <= near);
    (0..times.len()).filter(is_near).max_by_key(rank)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn on_store(create_ms: u64, fleet: &str) -> Replica {
        let mut replica = Replica {
            has_store: true,
            ..Replica::default()
        };
        let store = replica.status.store.get_or_insert_default();
        store.id = create_ms.to_string();
        store.create_ms = create_ms;
        store.fleet = fleet.to_owned();
        replica
    }

    #[test]
    fn agents_move_only_to_a_newer_store_of_their_own_fleet() {
        let all = [
            on_store(1, "ours"),
            on_store(3, "theirs"),
            on_store(2, "ours"),
        ]
        .map(Some);
        assert_eq!(move_to(&on_store(1, "ours"), 0, &all, true), Some(2));
        assert_eq!(move_to(&on_store(2, "ours"), 2, &all, true), None);
    }

    #[test]
    fn agents_gather_at_the_first_isolated_replica_unless_one_has_a_store() {
        let mut own = Replica::default();
        own.status.isolated = true;
        let mut all = vec![None, Some(own.clone()), Some(own.clone())];
        assert_eq!(move_to(&own, 2, &all, false), None);
        assert_eq!(move_to(&own, 2, &all, true), Some(1));
        assert_eq!(move_to(&own, 1, &all, true), None);
        all.push(Some(on_store(1, "ours")));
        assert_eq!(move_to(&own, 1, &all, false), Some(3));
    }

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
