//! Plans for a service that has a write region.
//!
//! A plan divides only the requests that may use several regions. Where reads follow the writes,
//! each group of POPs has its write region as its home. Demand beyond that region's capacity is shed,
//! and reads that have left during an outage return at once, because a ramp or a gradual failback
//! would have them miss the writes.

use std::collections::BTreeMap;

use super::{Bounds, Plan, PlanInput, RegionInput, RegionOrder, waterfall::Planned, work_out};
use crate::{
    moves::{Interchangeable, Usable},
    time::Timestamp,
};

/// The regions that a plan may use: for each order of preference, one flag per region.
pub(crate) type Within = BTreeMap<RegionOrder, Vec<bool>>;

/// Where a service's writes go.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct WriteRegions {
    /// Which requests may leave the write region.
    pub interchangeable: Interchangeable,
    /// The index of the write region in each order of preference that contains it.
    pub of: BTreeMap<RegionOrder, usize>,
    /// The share of the service's requests that are writes, from 0 to 1.
    pub share: f64,
}

/// Computes a plan without regard to earlier ones.
pub fn plan(input: &PlanInput, writes: &WriteRegions, now: Timestamp) -> Plan {
    writes.work_out(input, Bounds::default(), now).plan
}

impl WriteRegions {
    /// Computes a plan within the constraints of `bounds`.
    pub(crate) fn work_out(
        &self,
        input: &PlanInput,
        bounds: Bounds<'_>,
        now: Timestamp,
    ) -> Planned {
        if !self.interchangeable.reads_follow_writes() {
            return work_out(&self.without_writes(input), bounds, now);
        }
        let mut input = input.clone();
        input.failback_per_second = f64::INFINITY;
        for (name, region) in &mut input.regions {
            region.admission = region.admission.ceil();
            // A drain takes effect by moving the write region.
            region.drained &= !self.of.iter().any(|(order, at)| order[*at] == *name);
        }
        let mut within = Within::new();
        for (order, demand) in &mut input.origins {
            let home = self.of.get(order).copied();
            let is_up = home
                .and_then(|at| input.regions.get(&order[at]))
                .is_some_and(RegionInput::takes);
            if self.interchangeable.usable_regions(true, !is_up) == Usable::All {
                demand.0 = demand.0.map(|rate| rate * (1.0 - self.share));
                within.insert(order.clone(), vec![true; order.len()]);
            } else {
                let only_home = (0..order.len()).map(|at| Some(at) == home);
                within.insert(order.clone(), only_home.collect());
            }
        }
        let bounds = Bounds {
            within: Some(&within),
            homes: Some(&self.of),
            // Agents move the reads of a region that goes down before a new plan arrives.
            has_room_outside: self.interchangeable.usable_regions(true, true) == Usable::All,
            ..bounds
        };
        let mut planned = work_out(&input, bounds, now);
        self.stay_if_all_are_down(&mut planned.plan, &within);
        planned
    }

    /// Returns the reads, and the capacity that the writes leave for them.
    pub(crate) fn without_writes(&self, input: &PlanInput) -> PlanInput {
        let mut input = input.clone();
        for (order, demand) in &mut input.origins {
            let region = self.of.get(order).map(|at| &order[*at]);
            let region = region.and_then(|name| input.regions.get_mut(name));
            if let Some(capacity) = region.and_then(|region| region.capacity.as_mut()) {
                *capacity = (*capacity - demand.total() * self.share).max(0.0);
            }
            demand.0 = demand.0.map(|rate| rate * (1.0 - self.share));
        }
        input
    }

    /// Leaves the traffic that no region admits at its write region. Its clients are then rejected
    /// with the breaker's reason instead of being shed.
    fn stay_if_all_are_down(&self, plan: &mut Plan, within: &Within) {
        for (order, origin) in &mut plan.origins {
            let mut usable = order.iter().zip(&within[order]).filter(|(_, is)| **is);
            let takes = |name| plan.regions.get(name).is_some_and(|region| region.takes());
            if let Some(home) = self.of.get(order)
                && !usable.any(|(name, _)| takes(name))
            {
                origin.shares[*home] = 1.0;
            }
        }
        plan.recount();
    }
}
