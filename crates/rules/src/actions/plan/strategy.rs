//! Derives how an agent chooses among a service's regions, based on the service's failover plan and
//! on which regions are drained.

use super::{OriginPlan, bands::Bands};
use crate::{rules::Mechanism, steering::Steering, time::Timestamp};

/// The way an agent chooses the region for each request.
#[derive(Debug, Clone, PartialEq)]
pub enum Strategy {
    /// There is no failover plan. The list holds region indexes in order of preference, and a
    /// request goes to the first region that admits it.
    InOrder(Box<[usize]>),
    /// Requests are distributed according to the failover plan.
    Planned(Bands),
    /// The failover plan is stale, because the control plane has not confirmed it recently.
    /// Requests go to the preferred region first, and other regions accept at most their last
    /// planned shares.
    Stale {
        /// The index of the region that requests try first: the most preferred region that is not
        /// drained.
        home: usize,
        /// The share of the requests that each region accepts while the failover plan is stale.
        bands: Bands,
    },
}

impl Strategy {
    /// Returns whether requests can go to the region at index `at`.
    pub fn uses(&self, at: usize) -> bool {
        match self {
            Self::InOrder(order) => order.contains(&at),
            Self::Planned(bands) | Self::Stale { bands, .. } => {
                let band = &bands.regions()[at];
                band.share + band.headroom > 0.0
            }
        }
    }
}

impl Steering {
    /// Returns the strategy for a POP that prefers `regions` in the given order. `fresh` is true if
    /// the control plane confirmed the plan recently.
    pub fn strategy(&self, regions: &[&str], fresh: bool, now: Timestamp) -> Strategy {
        let order = self.undrained(regions, now);
        let Some(plan) = self
            .origin_plan(regions)
            .filter(|_| regions.len() < 2 || Mechanism::Plan.is_on())
        else {
            return Strategy::InOrder(order.into());
        };
        if plan.home_share() < 1.0 {
            Mechanism::Plan.count();
        }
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

    /// Returns how the requests that must use the write region are admitted there, if the plan has
    /// been made for that region. `at` is its index in `regions`.
    pub fn strategy_in_write_region(&self, regions: &[&str], at: usize) -> Option<Strategy> {
        let plan = self.origin_plan(regions).filter(|plan| plan.home == at)?;
        let is_only = plan.shares.iter().sum::<f64>() <= plan.home_share();
        (is_only && plan.home_share() > 0.0)
            .then(|| Strategy::Planned(Bands::new([(plan.shares[at], plan.headrooms[at])])))
    }

    /// Returns the index of the region that gets the requests for the first of `regions`. That is
    /// another one during a drain or, if the traffic moves only as a `whole`, during a failover.
    pub fn serving_region(&self, regions: &[&str], whole: bool, now: Timestamp) -> usize {
        let is_drained = regions.first().is_some_and(|one| self.is_drained(one, now));
        let plan = self.origin_plan(regions).filter(|_| whole || is_drained);
        let planned = plan.and_then(|plan| plan.shares.iter().position(|share| *share > 0.0));
        let undrained = || self.undrained(regions, now).first().copied();
        planned.or_else(undrained).unwrap_or(0)
    }

    /// Returns the part of the failover plan that applies to agents whose order of preferred
    /// regions is exactly `regions`. Returns `None` if the plan does not cover that order.
    pub fn origin_plan(&self, regions: &[&str]) -> Option<&OriginPlan> {
        let mut origins = self.plan.iter().flat_map(|plan| &plan.origins);
        let found = origins.find(|(order, plan)| {
            let named = order.iter().map(|region| region.as_str());
            plan.shares.len() == order.len() && named.eq(regions.iter().copied())
        });
        found.map(|(_, plan)| plan)
    }

    /// Returns the indexes of the regions that are not drained, or of all regions if every one is
    /// drained.
    pub fn undrained(&self, regions: &[&str], now: Timestamp) -> Vec<usize> {
        let all = 0..regions.len();
        let left = Vec::from_iter(all.clone().filter(|at| !self.is_drained(regions[*at], now)));
        if left.is_empty() { all.collect() } else { left }
    }
}
