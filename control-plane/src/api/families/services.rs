//! Exports metrics about each service's failover plan, drains and drills.

use metrics_export::{Families, Labels};

use super::{BACKEND, of_region};
use crate::{aggregation::snapshots::services::ServiceSnapshot, plane::Plane};

pub(super) fn add(plane: &Plane, all: &mut Families) {
    let services = plane.snapshots.services.all();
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
    add_autoscaling(plane, all);
}

fn add_autoscaling(plane: &Plane, all: &mut Families) {
    let needs = plane.endpoints_needed.all();
    let each = || {
        let needs = needs.iter();
        needs.map(|(name, need)| (of_region(name.service(), name.region()), need))
    };
    let help = "Endpoints that the backend needs to serve its demand at the target utilization, \
         including requests that are shed or moved to another region. Missing reports do not lower \
         it. Absent unless the backend sets capacity_rps_per_endpoint and its demand has been known.";
    let endpoints = each().filter_map(|(labels, need)| Some((labels, need.endpoints?)));
    all.gauge("rampmeter_control_backend_endpoints_needed", help)
        .by(&BACKEND, endpoints);
    let help = "Whether backend_endpoints_needed is absent or includes earlier demand, because reports \
         are missing.";
    let unknown = each().map(|(labels, need)| (labels, need.doubt.is_some()));
    all.gauge("rampmeter_control_backend_demand_unknown", help)
        .by(&BACKEND, unknown);
}
