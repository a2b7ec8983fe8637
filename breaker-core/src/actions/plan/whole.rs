//! Plans for a service whose regions are not interchangeable. Each group of POPs uses exactly one
//! region: the first in its order that admits requests.
//!
//! Demand beyond that region's capacity is shed, and does not spill over. Traffic returns at once,
//! because a ramp or a gradual failback would divide it between two regions.

use std::collections::BTreeMap;

use super::{Bounds, Plan, PlanInput, RegionInput, RegionOrder, work_out};
use crate::time::Timestamp;

/// The regions that a plan may use: for each order of preference, one flag per region.
pub(crate) type Within = BTreeMap<RegionOrder, Vec<bool>>;

/// Computes a plan that keeps the traffic of each group of POPs in one region.
pub fn plan(input: &PlanInput, now: Timestamp) -> Plan {
    let input = at_once(input.clone());
    let bounds = Bounds {
        within: Some(&first_regions(&input, None)),
        ..Bounds::default()
    };
    work_out(&input, bounds, now).plan
}

/// Removes the recovery ramps and the gradual failback from a planner's input.
pub(crate) fn at_once(mut input: PlanInput) -> PlanInput {
    input.failback_per_second = f64::INFINITY;
    for region in input.regions.values_mut() {
        region.admission = region.admission.ceil();
    }
    input
}

/// Chooses each group's first region that admits requests and is `allowed`. A group gets no region
/// if there is none.
pub(crate) fn first_regions(input: &PlanInput, allowed: Option<&Within>) -> Within {
    let choose = |order: &RegionOrder| {
        let allowed = allowed.and_then(|allowed| allowed.get(order));
        let first = order.iter().enumerate().position(|(at, name)| {
            allowed.is_none_or(|allowed| allowed.get(at) == Some(&true))
                && input.regions.get(name).is_some_and(RegionInput::takes)
        });
        (0..order.len()).map(|at| first == Some(at)).collect()
    };
    let orders = input.origins.keys();
    orders.map(|order| (order.clone(), choose(order))).collect()
}
