//! Keeps a service's planned demand from falling while some agents are not being counted.
//!
//! The agents of a replica that has died or lost the store keep sending requests. A plan for only
//! the remaining demand would admit a larger share of it, and so overload a standby region.

use std::{collections::BTreeSet, time::Duration};

use fleet_rules::{ByPriority, Timestamp};

use crate::{state::isolation::Demand, store::ReplicaId};

/// The time that a replica needs to measure a change of demand in full, such as the arrival of an
/// agent or the end of a burst.
pub(super) const RECOUNTED_WITHIN: Duration = Duration::from_secs(4);

/// The lower bound on one service's planned demand.
#[derive(Debug, Default)]
pub(super) struct DemandFloor {
    /// The other replicas that last contributed to the demand.
    replicas: BTreeSet<ReplicaId>,
    /// The last demand that included every agent.
    complete: Demand,
    /// The time until which the measured demand may lack some agents.
    until: Timestamp,
}

impl DemandFloor {
    /// Records which other replicas contribute to the demand, and holds the floor if one has stopped.
    pub(super) fn follow_replicas(&mut self, replicas: BTreeSet<ReplicaId>, now: Timestamp) {
        if !self.replicas.is_subset(&replicas) {
            self.hold(now);
        }
        self.replicas = replicas;
    }

    /// Records that some agents may not be counted at `now`.
    pub(super) fn hold(&mut self, now: Timestamp) {
        self.until = now + RECOUNTED_WITHIN;
    }

    /// Returns the demand to plan for. Only the total has a floor, so that clients who move from a
    /// lost POP to another POP are not counted twice.
    pub(super) fn apply(&mut self, mut demand: Demand, now: Timestamp) -> Demand {
        if now >= self.until {
            self.complete.clone_from(&demand);
            return demand;
        }
        self.complete.retain(|order, _| demand.contains_key(order));
        let missing = total(&self.complete) - total(&demand);
        if missing <= 0.0 {
            return demand;
        }
        let falls = Vec::from_iter(self.complete.iter().filter_map(|(order, before)| {
            let fall = before.total() - demand[order].total();
            (fall > 0.0).then_some((order, before, fall))
        }));
        let restored = missing / falls.iter().map(|(.., fall)| fall).sum::<f64>();
        for (order, before, fall) in falls {
            let share = restored * fall / before.total();
            *demand.entry(order.clone()).or_default() +=
                ByPriority(before.0.map(|rate| share * rate));
        }
        demand
    }
}

fn total(demand: &Demand) -> f64 {
    demand.values().map(ByPriority::total).sum()
}

#[cfg(test)]
mod tests {
    use fleet_rules::ids::RegionName;

    use super::*;

    fn demand(east: f64, west: f64) -> Demand {
        Demand::from([("east", east), ("west", west)].map(|(region, rate)| {
            (
                vec![RegionName::new(region).unwrap()],
                ByPriority([0.0, 0.0, rate, 0.0]),
            )
        }))
    }

    #[test]
    fn the_total_demand_does_not_fall_until_a_lost_replicas_agents_are_counted_again() {
        let at = |seconds: u64| Timestamp::from_millis(1000 * seconds);
        let mut floor = DemandFloor::default();
        floor.follow_replicas([ReplicaId::new("other")].into(), at(1));
        floor.apply(demand(80.0, 20.0), at(1));
        assert_eq!(floor.apply(demand(40.0, 20.0), at(2)), demand(40.0, 20.0));

        floor.follow_replicas(BTreeSet::new(), at(3));
        assert_eq!(floor.apply(demand(0.0, 20.0), at(3)), demand(40.0, 20.0));
        // The lost POP's clients move to the other POP.
        assert_eq!(floor.apply(demand(0.0, 50.0), at(4)), demand(10.0, 50.0));
        assert_eq!(floor.apply(demand(0.0, 90.0), at(5)), demand(0.0, 90.0));

        floor.hold(at(6));
        assert_eq!(floor.apply(demand(0.0, 20.0), at(9)), demand(40.0, 20.0));
        assert_eq!(floor.apply(demand(0.0, 20.0), at(10)), demand(0.0, 20.0));
    }
}
