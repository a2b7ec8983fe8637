//! When a new plan is worth committing: hysteresis.

use std::collections::BTreeMap;

use super::{OriginPlan, Plan, RISE};
use crate::ids::RegionName;

/// Share of an origin's demand that must move outward, or begin to be shed.
const OUTWARD: f64 = 0.03;

/// Share that must return, or no longer be shed. Less than outward, as returns are limited in
/// speed and falling demand is held, so this cannot oscillate.
const INWARD: f64 = 0.01;

/// By how much a headroom must shrink.
const LESS_ROOM: f64 = 0.05;

/// By how much it must grow.
const MORE_ROOM: f64 = 0.1;

/// Factor by which demand must differ. Operators see a plan with the demand it was made for.
const OTHER_DEMAND: f64 = 1.5;

/// It must differ by so many standard deviations of both as well: a few requests a second vary by
/// half all the time, and a new plan is made when they are unusually many or few.
const BY_CHANCE: f64 = 3.0;

/// Demand is measured over so many seconds.
const MEASURED_OVER: f64 = 3.0;

/// How a new plan differs from the one in force.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    /// Too small to commit.
    None,
    /// In headrooms only.
    Headroom,
    /// Traffic moves, or shares consist of other requests. It may wait for a moment.
    Gradual,
    /// A region admits nothing any more or would be overfilled, or some agents have no plan
    /// yet.
    Urgent,
}

impl Plan {
    /// Whether `next` differs enough from this plan, which is in force, to be
    /// committed.
    pub fn differs(&self, next: &Self, target_utilization: f64) -> bool {
        self.change(next, target_utilization) > Change::None
    }

    /// How `next` differs from this plan, which is in force.
    pub fn change(&self, next: &Self, target_utilization: f64) -> Change {
        if self.lost_a_region(next) || self.overfills(next, target_utilization) {
            return Change::Urgent;
        }
        let mut change = match self.regions_changed(next) {
            true => Change::Gradual,
            false => Change::None,
        };
        for (order, origin) in &next.origins {
            change = change.max(match self.origins.get(order) {
                None => Change::Urgent,
                Some(_) if origin.demand <= 0.0 => Change::None,
                Some(current) => current.change(origin),
            });
        }
        change
    }

    /// Whether both send all requests to their first region: only demand and headrooms differ.
    pub fn only_figures_differ(&self, next: &Self) -> bool {
        self.all_home()
            && next.all_home()
            && self.origins.keys().eq(next.origins.keys())
            && !self.regions_changed(next)
    }

    /// Whether an origin has clearly more or less headroom in `next`.
    pub fn headroom_differs(&self, next: &Self) -> bool {
        next.origins.iter().any(|(order, new)| {
            let old = self.origins.get(order);
            old.is_none_or(|old| old.headroom_differs(new))
        })
    }

    /// Whether `next` only sends more requests to the regions that come first.
    pub fn only_returns(&self, next: &Self) -> bool {
        let origins = || self.origins.iter().zip(&next.origins);
        self.origins.len() == next.origins.len()
            && !self.lost_a_region(next)
            && origins().all(|((order, old), (same, new))| {
                order == same && old.mix == new.mix && old.outward(new) <= 0.0
            })
    }

    /// Whether the change to `next` deserves an event. The steps of a ramp or a return do not, nor do shares that
    /// follow the demand.
    pub(crate) fn deserves_event(&self, next: &Self) -> bool {
        let outward = |(order, origin): (_, &OriginPlan)| {
            let current = self.origins.get(order);
            origin.demand > 0.0 && current.is_some_and(|c| c.goes_further(origin))
        };
        let turns = self.takers(next)
            || next.origins.iter().any(outward)
            || (next.all_home() && !self.all_home());
        turns && self.moved(next) > 0.0
    }

    fn lost_a_region(&self, next: &Self) -> bool {
        self.both(next)
            .any(|(old, new)| old.takes() && !new.takes())
    }

    fn takers(&self, next: &Self) -> bool {
        self.both(next).any(|(old, new)| old.takes() != new.takes())
    }

    fn regions_changed(&self, next: &Self) -> bool {
        let full = |admission: f64| admission >= 1.0;
        self.takers(next)
            || self
                .both(next)
                .any(|(old, new)| full(old.admission) != full(new.admission))
    }

    fn both<'a>(
        &'a self,
        next: &'a Self,
    ) -> impl Iterator<Item = (&'a super::RegionFigures, &'a super::RegionFigures)> {
        let regions = next.regions.iter();
        regions.filter_map(|(name, new)| Some((self.regions.get(name)?, new)))
    }

    /// Whether this plan would overfill a region with the demand of `next`.
    fn overfills(&self, next: &Self, target_utilization: f64) -> bool {
        let mut loads: BTreeMap<&RegionName, f64> = BTreeMap::new();
        let mut homes: BTreeMap<&RegionName, f64> = BTreeMap::new();
        for (order, origin) in &next.origins {
            if let Some(home) = order.first() {
                *homes.entry(home).or_default() += origin.demand;
            }
            let shares = self.origins.get(order).map_or(&[][..], |o| &o.shares);
            for (name, share) in order.iter().zip(shares) {
                *loads.entry(name).or_default() += share * origin.demand;
            }
        }
        loads.iter().any(|(name, load)| {
            let Some(region) = next.regions.get(*name) else {
                return false;
            };
            let home = homes.get(*name).copied().unwrap_or_default();
            let (_, room) = region.limits(target_utilization, home);
            region.takes() && *load > (1.0 + RISE) * room.max(region.planned) + 1e-6
        })
    }
}

impl OriginPlan {
    fn change(&self, next: &Self) -> Change {
        let arrives = next.home() && !self.home();
        let moves = self.outward(next) >= OUTWARD || next.outward(self) >= INWARD;
        if moves || arrives || self.mix != next.mix {
            return Change::Gradual;
        }
        let (less, more) = match self.demand < next.demand {
            true => (self.demand, next.demand),
            false => (next.demand, self.demand),
        };
        let by_chance = |demand: f64| BY_CHANCE * (demand / MEASURED_OVER).sqrt();
        let other_demand =
            more > less * OTHER_DEMAND && more - less > by_chance(less) + by_chance(more);
        match self.headroom_differs(next) || other_demand {
            true => Change::Headroom,
            false => Change::None,
        }
    }

    fn headroom_differs(&self, next: &Self) -> bool {
        let mut pairs = self.headrooms.iter().zip(&next.headrooms);
        pairs.any(|(old, new)| old - new >= LESS_ROOM || new - old >= MORE_ROOM)
    }

    /// Whether `next` is the first to need a further region, or to shed.
    fn goes_further(&self, next: &Self) -> bool {
        let mut pairs = self.reach().zip(next.reach());
        pairs.any(|(old, new)| old > 1.0 - OUTWARD && new <= 1.0 - OUTWARD)
    }

    /// Share of the demand that moves outward, or begins to be shed.
    pub(crate) fn outward(&self, next: &Self) -> f64 {
        let pairs = self.reach().zip(next.reach());
        pairs.map(|(old, new)| old - new).fold(0.0, f64::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_further_region_or_shedding_is_news_and_other_shares_are_not() {
        let origin = |shares: [f64; 2]| OriginPlan {
            shares: shares.to_vec(),
            ..OriginPlan::default()
        };
        let is_news = |old, new| origin(old).goes_further(&origin(new));
        assert!(is_news([1.0, 0.0], [0.9, 0.1]) && is_news([0.0, 1.0], [0.0, 0.8]));
        assert!(!is_news([0.9, 0.1], [0.5, 0.5]) && !is_news([0.0, 0.8], [0.0, 0.3]));
    }
}
