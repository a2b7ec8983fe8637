//! Decides whether a new failover plan differs enough to be committed. The thresholds provide
//! hysteresis, because every committed plan is sent to all agents.

use std::collections::BTreeMap;

use super::{OriginPlan, Plan, RISE};
use crate::ids::RegionName;

/// A new failover plan is committed if it moves at least this share of the demand to less preferred
/// regions, or starts to shed that much.
const OUTWARD: f64 = 0.03;

/// The minimum share of the demand that must return to preferred regions, or stop being shed, to
/// justify a new failover plan. This is lower than the threshold for moving traffic away
/// (`OUTWARD`). Plans still do not oscillate, because traffic returns at a limited rate and small
/// drops in demand take effect only after a delay.
const INWARD: f64 = 0.01;

/// A new failover plan is committed if a region's spare capacity falls by at least this share of
/// the demand.
const LESS_ROOM: f64 = 0.05;

/// A new failover plan is committed if a region's spare capacity grows by at least this share of
/// the demand.
const MORE_ROOM: f64 = 0.1;

/// The factor by which demand must change to justify a new plan. Operators see the demand that a
/// plan was computed for, so it should stay roughly current.
const OTHER_DEMAND: f64 = 1.5;

/// A change in demand justifies a new plan only if it also exceeds this many standard deviations of
/// random variation. At a few requests per second, demand often varies by 50 % by chance, which
/// would otherwise cause constant replanning.
const BY_CHANCE: f64 = 3.0;

/// The period over which demand is measured, in seconds. Used to estimate how much the measured
/// demand varies by chance.
const MEASURED_OVER: f64 = 3.0;

/// How much a new failover plan differs from the active one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    /// The difference is too small to commit.
    None,
    /// Only the regions' spare capacity or the total demand differs, so no traffic moves.
    Headroom,
    /// The new failover plan moves traffic or changes the mix of request priorities. The change is
    /// not urgent, so committing the plan can wait briefly.
    Gradual,
    /// The new plan must be committed immediately, because a region has stopped admitting requests,
    /// a region would be overloaded, or some agents have no plan yet.
    Urgent,
}

impl Plan {
    /// Returns whether the new failover plan `next` differs enough from this active plan to be
    /// committed and sent to all agents.
    pub fn differs(&self, next: &Self, target_utilization: f64) -> bool {
        self.change(next, target_utilization) > Change::None
    }

    /// Classifies how much `next` differs from this active plan.
    pub fn change(&self, next: &Self, target_utilization: f64) -> Change {
        if self.lost_a_region(next) || self.overfills(next, target_utilization) {
            return Change::Urgent;
        }
        let mut change = if self.regions_changed(next) {
            Change::Gradual
        } else {
            Change::None
        };
        for (order, origin) in &next.origins {
            change = change.max(match self.origins.get(order) {
                None => Change::Urgent,
                Some(current) if current.home != origin.home => Change::Urgent,
                // Without demand, only a change of the regions justifies a new plan. A plan that was restored
                // from an agent does not describe its regions, so its shares are compared instead.
                Some(current)
                    if origin.demand <= 0.0
                        && (!self.regions.is_empty() || current.shares == origin.shares) =>
                {
                    Change::None
                }
                Some(current) => current.change(origin),
            });
        }
        change
    }

    /// Returns whether both plans send all requests to their first-choice region, so that they can
    /// differ only in demand and spare capacity.
    pub fn only_figures_differ(&self, next: &Self) -> bool {
        self.all_home()
            && next.all_home()
            && self.homes().eq(next.homes())
            && !self.regions_changed(next)
    }

    /// Returns whether the spare capacity available to any group of POPs is significantly different
    /// in `next`.
    pub fn headroom_differs(&self, next: &Self) -> bool {
        next.origins.iter().any(|(order, new)| {
            let old = self.origins.get(order);
            old.is_none_or(|old| old.headroom_differs(new))
        })
    }

    /// Returns whether the only change in `next` is traffic returning to more preferred regions.
    pub fn only_returns(&self, next: &Self) -> bool {
        let origins = || self.origins.iter().zip(&next.origins);
        self.origins.len() == next.origins.len()
            && !self.lost_a_region(next)
            && origins().all(|((order, old), (same, new))| {
                (order, old.home, old.mix) == (same, new.home, new.mix) && old.outward(new) <= 0.0
            })
    }

    /// Returns whether the change from this failover plan to `next` should be reported as an event.
    /// Single steps of a gradual return of traffic are not reported, nor are adjustments to
    /// changing demand.
    pub(crate) fn deserves_event(&self, next: &Self) -> bool {
        let outward = |(order, origin): (_, &OriginPlan)| {
            let current = self.origins.get(order);
            let goes_further = |c: &OriginPlan| c.home == origin.home && c.goes_further(origin);
            origin.demand > 0.0 && current.is_some_and(goes_further)
        };
        let turns = self.takers(next)
            || next.origins.iter().any(outward)
            || (next.all_home() && !self.all_home());
        turns && self.moved(next) > 0.0
    }

    /// Returns each group of POPs with the index of its home region.
    pub fn homes(&self) -> impl Iterator<Item = (&super::RegionOrder, usize)> {
        let origins = self.origins.iter();
        origins.map(|(order, origin)| (order, origin.home))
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
    ) -> impl Iterator<Item = (&'a super::RegionStatistics, &'a super::RegionStatistics)> {
        let regions = next.regions.iter();
        regions.filter_map(|(name, new)| Some((self.regions.get(name)?, new)))
    }

    /// Returns whether keeping this failover plan would overload a region, given the more recent
    /// demand in the plan `next`.
    fn overfills(&self, next: &Self, target_utilization: f64) -> bool {
        let mut loads: BTreeMap<&RegionName, f64> = BTreeMap::new();
        let mut homes: BTreeMap<&RegionName, f64> = BTreeMap::new();
        for (order, origin) in &next.origins {
            if let Some(home) = order.get(origin.home) {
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
        let arrives = next.is_home() && !self.is_home();
        let moves = self.outward(next) >= OUTWARD || next.outward(self) >= INWARD;
        if moves || arrives || self.mix != next.mix {
            return Change::Gradual;
        }
        let (less, more) = if self.demand < next.demand {
            (self.demand, next.demand)
        } else {
            (next.demand, self.demand)
        };
        let by_chance = |demand: f64| BY_CHANCE * (demand / MEASURED_OVER).sqrt();
        let other_demand =
            more > less * OTHER_DEMAND && more - less > by_chance(less) + by_chance(more);
        if self.headroom_differs(next) || other_demand {
            Change::Headroom
        } else {
            Change::None
        }
    }

    fn headroom_differs(&self, next: &Self) -> bool {
        let mut pairs = self.headrooms.iter().zip(&next.headrooms);
        pairs.any(|(old, new)| old - new >= LESS_ROOM || new - old >= MORE_ROOM)
    }

    /// Returns whether the failover plan `next` uses a region that this plan does not, or starts to
    /// shed requests.
    fn goes_further(&self, next: &Self) -> bool {
        let mut pairs = self.reach().zip(next.reach());
        pairs.any(|(old, new)| old > 1.0 - OUTWARD && new <= 1.0 - OUTWARD)
    }

    /// Returns the share of the demand that `next` moves to less preferred regions or starts to
    /// shed.
    pub(crate) fn outward(&self, next: &Self) -> f64 {
        let pairs = self.reach().zip(next.reach());
        pairs.map(|(old, new)| old - new).fold(0.0, f64::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ByPriority, Timestamp,
        plan::{PlanInput, RegionInput, plan},
    };

    #[test]
    fn an_idle_services_restored_plan_follows_a_drain_and_its_end() {
        let order = ["east", "west"].map(|name| RegionName::new(name).unwrap());
        let planned = |is_east_drained: bool| {
            let regions = [is_east_drained, false].map(|drained| RegionInput {
                admission: 1.0,
                drained,
                ..RegionInput::default()
            });
            let input = PlanInput {
                regions: order.iter().cloned().zip(regions).collect(),
                origins: [(order.to_vec(), ByPriority::default())].into(),
                target_utilization: 0.8,
                failback_per_second: 0.1,
            };
            plan(&input, None, Timestamp::default())
        };
        for is_drained in [false, true] {
            let mut restored = planned(is_drained);
            restored.regions.clear();
            assert!(restored.differs(&planned(!is_drained), 0.8));
            assert!(!restored.differs(&planned(is_drained), 0.8));
        }
    }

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
