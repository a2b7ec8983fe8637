//! Keeps the failover plan from hiding demand from an autoscaler. This module does no I/O.
//!
//! An autoscaler adds endpoints only when the existing ones are busy, and
//! `capacity_rps_per_endpoint` admits more requests only when there are more endpoints. If the plan
//! shed everything above that capacity, each would wait for the other. The capacity of such a
//! region therefore rises before the plan sheds, and the learned concurrency limit protects the
//! endpoints.

pub(crate) mod needed;

use std::collections::BTreeMap;

use fleet_rules::{
    ByPriority, Steering, Timestamp,
    ids::RegionName,
    plan::{self, Plan, PlanInput, RegionOrder},
    steering::{Observed, SteeringSettings},
};

/// The factors by which the capacity of autoscaled regions can rise. The steps are coarse, so that
/// noise in the demand rarely changes the plan. The last factor saturates endpoints even if their
/// configured capacity is cautious; more requests would tell an autoscaler nothing new.
const FACTORS: [f64; 4] = [1.25, 1.5, 1.75, 2.0];

/// Returns the smallest factor on the capacity of the `autoscaled` regions with which the plan sheds
/// as little as it can. The factor is 1 if the demand fits or if those regions cannot help.
pub(crate) fn capacity_factor(
    observed: &Observed,
    autoscaled: &[&RegionName],
    steering: &Steering,
    settings: &SteeringSettings,
    now: Timestamp,
) -> f64 {
    let plan_with = |factor: f64| {
        let mut raised = observed.clone();
        for (name, region) in &mut raised.regions {
            if autoscaled.contains(&name) {
                region.capacity = region.capacity.map(|capacity| factor * capacity);
            }
        }
        next_plan(&raised, steering, settings, now)
    };
    let mut best = 1.0;
    let mut plan = plan_with(best);
    for factor in FACTORS {
        if !plan.sheds() {
            break;
        }
        let next = plan_with(factor);
        // Ignore differences that rounding could explain.
        if next.shed < 0.999 * plan.shed {
            best = factor;
            plan = next;
        }
    }
    best
}

/// Returns the plan that `observed` would lead to, without committing it.
pub(crate) fn next_plan(
    observed: &Observed,
    steering: &Steering,
    settings: &SteeringSettings,
    now: Timestamp,
) -> Plan {
    let mut regions = observed.regions.clone();
    for (name, region) in &mut regions {
        region.drained = steering.is_drained(name.as_str(), now);
    }
    let input = PlanInput {
        regions,
        origins: observed.demand.clone(),
        target_utilization: settings.target_utilization,
        failback_per_second: settings.failback_per_second,
    };
    match &observed.writes {
        Some(writes) => plan::whole::plan(&input, writes, now),
        None => plan::plan(&input, steering.plan.as_ref(), now),
    }
}

/// Returns the requests per second that `region` would get if it could serve them all. These are the
/// requests that the plan does not send to a region that their POP prefers.
///
/// The result counts requests and ignores how long they take, so a slow database does not raise it.
fn demand_for(
    region: &RegionName,
    demand: &BTreeMap<RegionOrder, ByPriority>,
    plan: Option<&Plan>,
) -> f64 {
    let of_origins = demand.iter().filter_map(|(order, rates)| {
        let position = order.iter().position(|other| other == region)?;
        let served_before: f64 = match plan.and_then(|plan| plan.origins.get(order)) {
            Some(origin) => origin.shares.iter().take(position).sum(),
            None => f64::from(position > 0),
        };
        Some(rates.total() * (1.0 - served_before).max(0.0))
    });
    of_origins.fold(0.0, |sum, rate| sum + rate)
}

#[cfg(test)]
mod tests {
    use fleet_rules::plan::{OriginPlan, RegionInput};

    use super::*;

    fn regions() -> [RegionName; 2] {
        ["home", "standby"].map(|name| RegionName::new(name).unwrap())
    }

    fn demand(rate: f64) -> BTreeMap<RegionOrder, ByPriority> {
        [(regions().to_vec(), ByPriority([0.0, 0.0, rate, 0.0]))].into()
    }

    #[test]
    fn the_capacity_rises_only_as_far_as_it_prevents_shedding() {
        let [home, standby] = regions();
        let region = |admission| RegionInput {
            capacity: Some(100.0),
            configured: true,
            admission,
            drained: false,
            calm: true,
        };
        for (rate, home_admits, autoscaled, expected) in [
            (170.0, 1.0, &home, 1.0),
            (200.0, 1.0, &home, 1.25),
            (80.0, 0.0, &standby, 1.0),
            (110.0, 0.0, &standby, 1.5),
            (900.0, 0.0, &standby, 2.0),
            (900.0, 0.0, &home, 1.0),
        ] {
            let observed = Observed {
                regions: [
                    (home.clone(), region(home_admits)),
                    (standby.clone(), region(1.0)),
                ]
                .into(),
                demand: demand(rate),
                ..Observed::default()
            };
            let factor = capacity_factor(
                &observed,
                &[autoscaled],
                &Steering::default(),
                &SteeringSettings::default(),
                Timestamp::default(),
            );
            assert_eq!(factor, expected, "{rate} requests/s, {autoscaled} scales");
        }
    }

    #[test]
    fn the_demand_for_a_region_includes_what_is_moved_on_or_shed() {
        let each =
            |plan: Option<&Plan>| regions().map(|region| demand_for(&region, &demand(100.0), plan));
        assert_eq!(each(None), [100.0, 0.0]);
        for (shares, expected) in [
            ([1.0, 0.0], [100.0, 0.0]),
            ([0.25, 0.5], [100.0, 75.0]),
            ([0.0, 0.25], [100.0, 100.0]),
        ] {
            let origin = OriginPlan {
                shares: shares.to_vec(),
                ..OriginPlan::default()
            };
            let plan = Plan {
                origins: [(regions().to_vec(), origin)].into(),
                ..Plan::default()
            };
            assert_eq!(each(Some(&plan)), expected);
        }
    }
}
