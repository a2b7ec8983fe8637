//! Computes headroom: the spare capacity that requests may use immediately when their planned
//! region rejects them.
//!
//! The capacity that a failover plan leaves unused is divided so that all groups of points of
//! presence can use their shares at the same time. Without this division, rejected requests would
//! overload the next region when a breaker opens before the plan is updated, or when an agent's
//! local breaker opens.

use std::collections::BTreeMap;

use super::{
    Plan, RegionOrder,
    waterfall::{Flow, Outlet, Waterfall},
};
use crate::ids::RegionName;

/// Returns the spare capacity that each group of points of presence may use in each of its regions.
/// Each value is a share of the group's demand.
///
/// A region's spare capacity is divided among the groups in proportion to their demand that goes
/// elsewhere. No capacity is therefore set aside for traffic that the region already serves.
pub(super) fn headrooms(water: &Waterfall<'_>) -> Vec<Vec<f64>> {
    let mut could_come: BTreeMap<&RegionName, f64> = BTreeMap::new();
    for flow in &water.flows {
        for (name, outlet) in flow.order().iter().zip(&flow.outlets) {
            *could_come.entry(*name).or_default() += flow.demand * further(outlet);
        }
    }
    let part = |name: &RegionName| {
        let room = water.regions.get(name).map_or(0.0, |basin| basin.room(1));
        let could_come = could_come.get(name).copied().unwrap_or_default();
        if room >= could_come {
            if room > 0.0 { 1.0 } else { 0.0 }
        } else {
            room / could_come
        }
    };
    let of_flow = |flow: &Flow<'_>| {
        let outlets = flow.order().iter().zip(&flow.outlets);
        outlets.map(|(name, o)| further(o) * part(name)).collect()
    };
    water.flows.iter().map(of_flow).collect()
}

impl Plan {
    /// Gives spare failover capacity only to the points of presence (POPs) that cannot reach their
    /// preferred region. This is done within each group of POPs, because the group's other POPs are
    /// served normally and need no spare capacity. `cut_off` holds the share of each group's demand
    /// that comes from the affected POPs.
    pub(crate) fn give_room_to(&mut self, cut_off: &BTreeMap<RegionOrder, f64>) {
        for (order, part) in cut_off {
            let Some(origin) = self.origins.get_mut(order).filter(|_| *part > 0.0) else {
                continue;
            };
            for (headroom, share) in origin.headrooms.iter_mut().zip(&origin.shares) {
                let most = (1.0 - share).max(*headroom);
                *headroom = (*headroom / part.min(1.0)).min(most);
            }
        }
    }
}

/// Returns how much more traffic a region's breaker would admit from one group of points of
/// presence, as a share of the group's demand.
fn further(outlet: &Outlet) -> f64 {
    (outlet.most - outlet.share).max(0.0)
}
