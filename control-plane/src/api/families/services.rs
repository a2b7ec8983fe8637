//! Exports metrics about each service's failover plan, drains and drills.

use program::metrics::{Families, Labels};

use super::{BACKEND, of_region};
use crate::{
    aggregation::{AggregationContext, snapshots::services::ServiceSnapshot},
    decisions::autoscaling,
    plane::Plane,
    state::{StateContext, config},
};

pub(super) fn add(plane: &Plane, all: &mut Families) {
    let services = plane.snapshots().services.all();
    type Value = fn(&ServiceSnapshot) -> f64;
    let of_services: [(&str, &str, Value); 5] = [
        (
            "drill_running",
            "Whether a drill is injecting failures into the service.",
            |seen| f64::from(seen.steering.running_drill().is_some()),
        ),
        (
            "plan_revision",
            "Revision of the service's failover plan, drains and drill, or 0 before the first \
             plan.",
            |seen| seen.steering.version.revision as f64,
        ),
        (
            "plan_proposed",
            "Whether a failover plan is waiting for approval.",
            |seen| f64::from(seen.steering.proposed.is_some()),
        ),
        (
            "service_demand_per_second",
            "Demand for the service in requests per second, before any are moved or shed.",
            |seen| seen.figures.demand().total(),
        ),
        (
            "plan_shed_per_second",
            "Requests per second that the failover plan sheds because no region has capacity for \
             them.",
            |seen| seen.steering.plan.as_ref().map_or(0.0, |plan| plan.shed),
        ),
    ];
    for (name, help, value) in of_services {
        let values = services
            .iter()
            .map(|(service, seen)| (Labels::of([service.as_str()]), value(seen)));
        all.gauge(format!("rampmeter_control_{name}"), help)
            .by(&["service"], values);
    }
    let planned = services.iter().flat_map(|(service, seen)| {
        let regions = seen.steering.plan.iter().flat_map(|plan| &plan.regions);
        regions.map(|(region, figures)| {
            (
                of_region(service.as_str(), region.as_str()),
                figures.planned,
            )
        })
    });
    let help = "Requests per second that the failover plan sends to the backend.";
    all.gauge("rampmeter_control_plan_backend_per_second", help)
        .by(&BACKEND, planned);
    let drained = services.iter().flat_map(|(service, seen)| {
        let plan = &seen.steering.plan;
        let drains = &seen.steering.drains;
        // Include the drained regions as well as those in the failover plan, because the plan may
        // not list them. A service without requests has no plan, and a plan that was restored from
        // agents lists no regions.
        let planned = plan.iter().flat_map(|plan| plan.regions.keys());
        let regions = planned
            .filter(|region| !drains.contains_key(*region))
            .chain(drains.keys());
        regions.map(|region| {
            (
                of_region(service.as_str(), region.as_str()),
                drains.contains_key(region),
            )
        })
    });
    all.gauge(
        "rampmeter_control_backend_drained",
        "Whether an operator has drained the backend.",
    )
    .by(&BACKEND, drained);
    let help = "Endpoints that the backend needs to serve its demand at the target utilization, \
         including requests that are shed or moved to another region. Absent unless the backend \
         sets capacity_rps_per_endpoint.";
    all.gauge("rampmeter_control_backend_endpoints_needed", help)
        .by(&BACKEND, endpoints_needed(plane));
}

fn endpoints_needed(plane: &Plane) -> Vec<(Labels, f64)> {
    let mut needed = Vec::new();
    for (name, service) in plane
        .config()
        .iter()
        .flat_map(|config| &config.file.services)
    {
        let Some(seen) = plane.snapshots().services.get(name.as_str()) else {
            continue;
        };
        let utilization = config::settings(service).target_utilization;
        for (region, backend) in &service.backends {
            if let Some(capacity) = backend.capacity_rps_per_endpoint {
                let demand = autoscaling::demand_for(
                    region,
                    &seen.figures.origins,
                    seen.steering.plan.as_ref(),
                );
                needed.push((
                    of_region(name.as_str(), region.as_str()),
                    demand / (utilization * capacity),
                ));
            }
        }
    }
    needed
}
