//! Computes a contingency plan. The inputs are the same at every agent, and so is the result.

use std::collections::BTreeSet;

use fleet_config::model::{Backend, Service};
use fleet_rules::{
    ByPriority, Plan, Steering, Timestamp,
    moves::Usable,
    plan::{PlanInput, RegionInput, plan, whole},
    steering::{FailoverMode, SteeringSettings},
};

/// Plans the demand in the last plan of `steering` without the `unusable` regions. Returns `None`
/// if there is no last plan, no region is left, failover needs an operator's approval, or no
/// request may leave the write region.
pub(super) fn without(
    unusable: &BTreeSet<&str>,
    service: &Service,
    steering: &Steering,
    now: Timestamp,
) -> Option<Plan> {
    let settings = SteeringSettings::from(service.failover.unwrap_or_default());
    let interchangeable = service.interchangeable_unasked();
    let last = steering.plan.as_ref().filter(|_| {
        settings.mode == FailoverMode::Automatic
            && interchangeable.usable_regions(true, true) == Usable::All
    })?;
    let regions = service.backends.iter().map(|(region, backend)| {
        let capacity = capacity(service, backend, last, settings.target_utilization);
        let input = RegionInput {
            capacity,
            configured: capacity.is_some(),
            admission: f64::from(!unusable.contains(region.as_str())),
            drained: steering.is_drained(region.as_str(), now),
            calm: true,
        };
        (region.clone(), input)
    });
    let origins = last.origins.iter().map(|(order, origin)| {
        let rates = origin.mix.shares().0.map(|share| share * origin.demand);
        (order.clone(), ByPriority(rates))
    });
    let input = PlanInput {
        regions: regions.collect(),
        origins: origins.collect(),
        target_utilization: settings.target_utilization,
        failback_per_second: f64::INFINITY,
    };
    let planned = if interchangeable.reads_follow_writes() {
        let homes = last.homes().map(|(order, at)| (order.clone(), at));
        let writes = whole::WriteRegions {
            interchangeable,
            of: homes.collect(),
            share: 0.0,
        };
        whole::plan(&input, &writes, now)
    } else {
        plan(&input, None, now)
    };
    Some(planned).filter(|plan| plan.regions.values().any(|region| region.takes()))
}

/// Returns a backend's capacity in requests per second. Only the control plane knows a capacity that
/// depends on endpoints or load reports, so that is inferred from what the `last` plan allowed.
fn capacity(
    service: &Service,
    backend: &Backend,
    last: &Plan,
    target_utilization: f64,
) -> Option<f64> {
    if backend.capacity_rps_per_endpoint.is_none() && service.load_report.is_none() {
        return backend.capacity_rps;
    }
    let mut load = 0.0;
    let mut spare = 0.0;
    for (order, origin) in &last.origins {
        if let Some(at) = order
            .iter()
            .position(|region| region.as_str() == backend.name.region())
        {
            load += origin.demand * origin.shares[at];
            spare += origin.demand * origin.headrooms[at];
        }
    }
    Some(if spare > 0.0 {
        (load + spare) / target_utilization
    } else {
        load
    })
}

#[cfg(test)]
mod tests {
    use fleet_config::model::Fleet;
    use fleet_rules::{Mix, ids::RegionName, plan::OriginPlan};

    use super::*;

    /// Plans the loss of `lost` for two POPs that each send 10 CRITICAL and 40 LOW requests/s.
    fn planned(west: &str, mode: &str, lost: &[&str]) -> Option<Plan> {
        let yaml = format!(
            "pops: {{a: {{region_order: [east, west]}}, b: {{region_order: [west, east]}}}}
services:
  s:
    routes: [{{path_prefix: /}}]
    failover: {{mode: {mode}}}
    backends:
      east: {{endpoints: ['http://127.0.0.1:1']}}
      west: {{endpoints: ['http://127.0.0.1:2'], {west}}}"
        );
        let fleet = Fleet::parse_lenient(&yaml, "test").unwrap();
        let origin = OriginPlan {
            demand: 50.0,
            mix: Mix::of(ByPriority([10.0, 0.0, 0.0, 40.0])),
            shares: vec![1.0, 0.0],
            headrooms: vec![0.0, 0.04],
            home: 0,
        };
        let origins = [["east", "west"], ["west", "east"]].map(|order| {
            (
                order.map(|name| RegionName::new(name).unwrap()).into(),
                origin.clone(),
            )
        });
        let steering = Steering {
            plan: Some(Plan {
                origins: origins.into(),
                ..Plan::default()
            }),
            ..Steering::default()
        };
        without(
            &lost.iter().copied().collect(),
            fleet.service("s"),
            &steering,
            Timestamp::default(),
        )
    }

    #[test]
    fn a_healthy_pop_makes_room_for_critical_requests_within_the_capacity() {
        for capacity in ["capacity_rps: 65", "capacity_rps_per_endpoint: 65"] {
            let plan = planned(capacity, "automatic", &["east"]).unwrap();
            let rates = plan.origins.values().flat_map(|origin| &origin.shares);
            let rates = Vec::from_iter(rates.map(|share| (share * 50.0).round()));
            assert_eq!(rates, [0.0, 10.0, 42.0, 0.0], "{capacity}");
        }
    }

    #[test]
    fn manual_failover_and_the_loss_of_every_region_get_no_plan() {
        assert_eq!(planned("capacity_rps: 65", "manual", &["east"]), None);
        assert_eq!(
            planned("capacity_rps: 65", "automatic", &["east", "west"]),
            None
        );
    }
}
