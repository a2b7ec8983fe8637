//! How the gateways with one order of regions choose among them, by a service's decision.

use super::{OriginPlan, bands::Bands};
use crate::{steering::Steering, time::Timestamp};

/// The choice of regions for requests.
#[derive(Debug, Clone, PartialEq)]
pub enum Strategy {
    /// There is no plan: the first of these that takes it.
    InOrder(Box<[usize]>),
    /// Regions as planned.
    Planned(Bands),
    /// The plan is stale: the home region first, the others within their last shares.
    Stale {
        /// The first region that is not drained.
        home: usize,
        /// The shares of all regions.
        bands: Bands,
    },
}

impl Steering {
    /// The strategy for these regions, in a POP's order. `fresh`: the decision is recent enough to apply.
    pub fn strategy(&self, regions: &[&str], fresh: bool, now: Timestamp) -> Strategy {
        let order = self.undrained(regions, now);
        let Some(plan) = self.origin_plan(regions) else {
            return Strategy::InOrder(order.into());
        };
        let parts = plan.shares.iter().zip(&plan.headrooms);
        let bands = Bands::new(parts.map(|(share, headroom)| (*share, *headroom)));
        match order.first() {
            Some(home) if !fresh => Strategy::Stale {
                home: *home,
                bands: bands.stale(*home),
            },
            _ => Strategy::Planned(bands),
        }
    }

    /// The plan for gateways with this order of regions.
    pub fn origin_plan(&self, regions: &[&str]) -> Option<&OriginPlan> {
        let mut origins = self.plan.iter().flat_map(|plan| &plan.origins);
        let found = origins.find(|(order, plan)| {
            let named = order.iter().map(|region| region.as_str());
            plan.shares.len() == order.len() && named.eq(regions.iter().copied())
        });
        found.map(|(_, plan)| plan)
    }

    /// The places of those regions that are not drained; of all if every one is.
    pub fn undrained(&self, regions: &[&str], now: Timestamp) -> Vec<usize> {
        let all = 0..regions.len();
        let left = Vec::from_iter(all.clone().filter(|at| !self.is_drained(regions[*at], now)));
        if left.is_empty() { all.collect() } else { left }
    }
}
