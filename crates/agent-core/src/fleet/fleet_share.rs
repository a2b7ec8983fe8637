//! Computes this agent's share of each backend, so that the concurrency limits that agents learn
//! without a control plane add up to one limit for the fleet.
//!
//! The share is the agent's part of all demand that could fail over to the backend. It does not
//! depend on which region fails, so it is known before the outage.

use fleet_config::model::Fleet;
use fleet_rules::{
    Plan,
    ids::{RegionName, ServiceName},
};
use rampmeter_api::v1;

use super::control::Control;

impl Control {
    /// Recomputes this agent's share of each backend of the service `name`.
    pub(super) fn update_fleet_shares(&mut self, name: &ServiceName) {
        let table = self.table.load();
        let held = self.steerings.get(name.as_str());
        let plan = held.and_then(|held| held.decision.plan.as_ref());
        let pop = self.identity.pop.as_str();
        let own = plan.and_then(|plan| {
            agent_demand(
                plan,
                table.fleet(),
                name.as_str(),
                pop,
                &self.contact.replica.pops,
            )
        });
        for backend in table.fleet().region_order(pop, name.as_str()) {
            if let Some(state) = self.backends.get_mut(&backend.name) {
                state.limit_settings.fleet_share = plan
                    .zip(own)
                    .map(|(plan, own)| own / possible_demand(plan, backend.name.region()));
            }
        }
    }
}

/// Returns the mean demand of the agents that have the same region order as `pop`, or `None` if
/// those agents have no demand or have not been counted.
fn agent_demand(
    plan: &Plan,
    fleet: &Fleet,
    service: &str,
    pop: &str,
    sizes: &[v1::PopSize],
) -> Option<f64> {
    let has_order = |pop: &str, order: &[RegionName]| {
        let regions = fleet
            .region_order(pop, service)
            .map(|backend| backend.name.region());
        regions.eq(order.iter().map(RegionName::as_str))
    };
    let (order, origin) = plan
        .origins
        .iter()
        .find(|(order, _)| has_order(pop, order))?;
    let alike = sizes.iter().filter(|size| has_order(&size.pop, order));
    let agents: f64 = alike.map(|size| f64::from(size.agents)).sum();
    Some(origin.demand / agents).filter(|demand| demand.is_normal())
}

/// Returns the demand of all POPs that may send requests to `region`.
fn possible_demand(plan: &Plan, region: &str) -> f64 {
    let origins = plan.origins.iter();
    origins
        .filter(|(order, _)| order.iter().any(|name| name.as_str() == region))
        .map(|(_, origin)| origin.demand)
        .sum()
}

#[cfg(test)]
mod tests {
    use fleet_rules::plan::OriginPlan;

    use super::*;

    const FLEET: &str = "
pops: {a: {region_order: [east, west]}, b: {region_order: [east, west]}, c: {region_order: [west]}}
services:
  s:
    routes: [{path_prefix: /}]
    backends:
      east: {endpoints: ['http://127.0.0.1:1']}
      west: {endpoints: ['http://127.0.0.1:2']}";

    #[test]
    fn the_shares_of_all_agents_add_up_to_the_whole_backend() {
        let fleet = Fleet::parse_lenient(FLEET, "test").unwrap();
        let mut plan = Plan::default();
        for (order, demand) in [("east west", 80.0), ("west", 20.0)] {
            let order = order.split(' ').map(|name| RegionName::new(name).unwrap());
            plan.origins.insert(
                order.collect(),
                OriginPlan {
                    demand,
                    ..OriginPlan::default()
                },
            );
        }
        let sizes = [("a", 1), ("b", 3), ("c", 2)].map(|(pop, agents)| {
            let mut size = v1::PopSize::default();
            (size.pop, size.agents) = (pop.to_owned(), agents);
            size
        });
        let share = |pop, region| {
            agent_demand(&plan, &fleet, "s", pop, &sizes).unwrap() / possible_demand(&plan, region)
        };
        assert_eq!(["a", "b"].map(|pop| share(pop, "east")), [0.25; 2]);
        assert_eq!(
            ["a", "b", "c"].map(|pop| share(pop, "west")),
            [0.2, 0.2, 0.1]
        );
        assert_eq!(agent_demand(&plan, &fleet, "s", "c", &sizes[..2]), None);
    }
}
