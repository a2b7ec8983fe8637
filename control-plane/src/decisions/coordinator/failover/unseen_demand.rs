//! Estimates the demand of the agents that an isolated replica cannot see.
//!
//! Unseen agents still use the same backends. Each isolated replica therefore plans for the whole
//! fleet, and its own agents take only their part of each region's capacity. The unseen demand is
//! assumed never to fall, and to rise in proportion to the demand that the replica sees.

use std::collections::BTreeMap;

use fleet_rules::{ByPriority, Mix, ids::ServiceName, plan::RegionOrder, rules::Mechanism};

use crate::state::{
    StateContext,
    config::ActiveConfig,
    isolation::{self, Demand},
};

/// The requests per second that are spread evenly over all agents when their shares are computed.
/// A service that was idle when the store was lost is thus divided by the number of agents.
const EVEN_DEMAND: f64 = 1.0;

/// The agents with one region order when the store was lost, by whether this replica has them now.
#[derive(Debug, Clone, Copy, Default)]
struct Agents {
    seen: f64,
    unseen: f64,
}

/// Returns the demand to plan for, given the demand that this replica has `measured`.
pub(super) fn add(
    ctx: &StateContext,
    fleet: &ActiveConfig,
    service: &ServiceName,
    measured: Demand,
) -> Demand {
    let Some(isolation) = isolation::current(ctx)
        .filter(|_| ctx.peers.has_others(&ctx.name) && Mechanism::UnseenDemand.decides())
    else {
        return measured;
    };
    let connected = ctx.peers.population();
    let mut agents = BTreeMap::<_, Agents>::new();
    for (pop, before) in &isolation.population {
        let seen = connected.get(pop).map_or(0, |now| *now.min(before));
        let of_order = agents.entry(fleet.order(pop, service)).or_default();
        of_order.seen += f64::from(seen);
        of_order.unseen += f64::from(before - seen);
    }
    agents.retain(|order, _| measured.contains_key(order));
    estimate(
        measured,
        isolation.demand.get(service).unwrap_or(&Demand::new()),
        &agents,
    )
}

fn estimate(mut demand: Demand, before: &Demand, agents: &BTreeMap<RegionOrder, Agents>) -> Demand {
    let measured = demand
        .values()
        .fold(ByPriority::default(), |sum, rates| sum + *rates);
    let even = EVEN_DEMAND / agents.values().map(|of| of.seen + of.unseen).sum::<f64>();
    let per_agent = |order, of: &Agents| {
        before.get(order).map_or(0.0, ByPriority::total) / (of.seen + of.unseen)
    };
    let expected: f64 = agents
        .iter()
        .map(|(order, of)| of.seen * (per_agent(order, of) + even))
        .sum();
    let growth = if expected > 0.0 {
        measured.total() / expected
    } else {
        0.0
    };
    for (order, of) in agents {
        let each = per_agent(order, of);
        let unseen = of.unseen * each.max(growth * (each + even));
        let mix = Mix::of(before.get(order).copied().unwrap_or(measured));
        *demand.entry(order.clone()).or_default() +=
            ByPriority(mix.shares().0.map(|share| share * unseen));
    }
    demand
}

#[cfg(test)]
mod tests {
    use fleet_rules::{
        Timestamp,
        ids::RegionName,
        plan::{PlanInput, RegionInput, plan},
    };

    use super::*;

    fn normal(rate: f64) -> ByPriority {
        ByPriority([0.0, 0.0, rate, 0.0])
    }

    #[test]
    fn a_replica_with_every_agent_plans_for_what_it_measures() {
        let order = vec![RegionName::new("west").unwrap()];
        let agents = [(
            order.clone(),
            Agents {
                seen: 4.0,
                unseen: 0.0,
            },
        )]
        .into();
        let measured = Demand::from([(order.clone(), normal(10.0))]);
        assert_eq!(
            estimate(measured.clone(), &[(order, normal(90.0))].into(), &agents),
            measured
        );
    }

    #[test]
    fn isolated_replicas_together_stay_within_a_capacity_however_demand_changes() {
        const CAPACITY: f64 = 100.0;
        let [a, b, standby] = ["a", "b", "standby"].map(|name| RegionName::new(name).unwrap());
        let orders = [a, b].map(|lost| vec![lost, standby.clone()]);
        let region = RegionInput {
            capacity: Some(CAPACITY),
            configured: true,
            admission: 1.0,
            ..RegionInput::default()
        };
        for seed in 0..500 {
            let mut dice = fastrand::Rng::with_seed(seed);
            let before = Demand::from(
                orders
                    .clone()
                    .map(|order| (order, normal(f64::from(dice.u8(0..4)) * 50.0))),
            );
            let replicas = [(); 3].map(|()| [dice.u8(1..5), dice.u8(1..5)].map(f64::from));
            let mut load = 0.0;
            for own in replicas {
                let agents = [0, 1].map(|at| {
                    let all: f64 = replicas.iter().map(|counts| counts[at]).sum();
                    (
                        orders[at].clone(),
                        Agents {
                            seen: own[at],
                            unseen: all - own[at],
                        },
                    )
                });
                let measured = Demand::from(
                    orders
                        .clone()
                        .map(|order| (order, normal(200.0 * dice.f64()))),
                );
                let input = PlanInput {
                    regions: [(standby.clone(), region)].into(),
                    origins: estimate(measured.clone(), &before, &agents.into()),
                    target_utilization: 1.0,
                    failback_per_second: f64::INFINITY,
                };
                for (order, origin) in plan(&input, None, Timestamp::default()).origins {
                    load += origin.shares[1] * measured[&order].total();
                }
            }
            assert!(load > 0.0 && load <= CAPACITY + 1e-6, "seed {seed}: {load}");
        }
    }
}
