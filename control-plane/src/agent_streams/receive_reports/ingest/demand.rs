//! Computes a service's fleet-wide demand and capacity, which are used to check whether one agent's
//! reported demand is plausible.

use std::cell::LazyCell;

use fleet_rules::{Timestamp, health::Availability, ids::ServiceName};

use crate::{
    aggregation::statistics::services::demand_caps::FleetDemand,
    decisions::DecisionContext,
    state::config::{self, ActiveConfig},
};

/// Returns a service's fleet-wide demand and capacity. Returns `None` if any region has unlimited
/// capacity, because the service then never sheds load.
pub(super) fn known(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    name: &ServiceName,
    now: Timestamp,
) -> Option<FleetDemand> {
    let service = fleet.file.services.get(name)?;
    // Look up the service's state lazily, because it is only needed if the service has a capacity
    // limit, and most services have none.
    let seen = LazyCell::new(|| ctx.snapshots.services.get(name.as_str()));
    let mut capacity = 0.0;
    for (region, backend) in &service.backends {
        let by_load = || Some(ctx.shared_resources.load_limit(&backend.name)?.rate);
        let of_region = ctx.shared_resources.capacity(backend).or_else(by_load)?;
        let breaker = ctx.snapshots.get(&backend.name);
        let availability = breaker.map_or(Availability::admitting(1.0), |seen| {
            Availability::for_plan(&seen.breaker, None, &service.breaker, now)
        });
        let drained = seen.as_ref()?.steering.is_drained(region.as_str(), now);
        capacity += availability.drained(drained).admission() * of_region;
    }
    let seen = seen.as_ref()?;
    let plan = seen.steering.plan.as_ref();
    Some(FleetDemand {
        fits: capacity * config::settings(service).target_utilization,
        wanted: seen.figures.demand().total(),
        planned: plan.map_or(0.0, |plan| plan.demand()),
        agents: ctx.peers.coverage(now).1,
    })
}
