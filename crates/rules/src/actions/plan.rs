//! Computes a service's failover plan. One plan for all gateways says which region serves which
//! share of the traffic, so that no surviving region is overloaded.
//!
//! An origin is a group of POPs with the same region order. Each origin's demand fills its first
//! region up to that region's spare capacity, then the second, and so on. Origins that compete for
//! a region share it in proportion to their remaining demand. Demand that fits nowhere is shed,
//! lowest priority first across all origins (see `priorities`).
//!
//! * Failover traffic may fill a region to `target utilization · admission · capacity`. The
//!   region's normal traffic may use all of `admission · capacity`, because moving or shedding it
//!   in steady state would help nobody.
//! * Traffic leaves a failing region immediately. It returns gradually, by a share of the demand
//!   per second, and only to regions without signs of failure. A recovery ramp is a second bound,
//!   and the lower one applies.
//! * A gradual return never causes shedding. Traffic that would be shed goes wherever there is
//!   spare capacity.
//! * A learned capacity is not a limit, because it shows what a region has served, not what it can
//!   serve. The real limit is found by sending more, and throttling as soon as the region rejects
//!   requests or slows down.
//! * The planned demand and priority mix are updated only after significant changes, so that plans
//!   do not follow noise (see `held` and `followed`).

pub mod bands;
mod change;
mod priorities;
pub mod strategy;
mod waterfall;
pub mod whole;

use std::{collections::BTreeMap, time::Duration};

pub use change::Change;
pub(crate) use waterfall::{Bounds, work_out};

use crate::{
    ids::RegionName,
    shed::{ByPriority, Mix, Priority},
    time::Timestamp,
};

/// The relative rise in demand that causes a failover plan to be recomputed. Until then, a region
/// can get up to this much more traffic than planned, so the value is kept small.
pub(crate) const RISE: f64 = 0.03;

/// The fraction of its planned level to which demand must fall for a failover plan to adopt the
/// lower demand immediately. The value is low enough to ignore noise of ±10 %, in which the lowest
/// demand is 82 % of the highest.
const FALL: f64 = 0.8;

/// The age at which a failover plan's assumed demand is updated to the real demand, however small
/// the difference.
const HOLD: Duration = Duration::from_secs(60);

/// The minimum change in a priority's share of requests that updates the mix of priorities in a
/// failover plan. Smaller changes are ignored as noise.
const MIX_MOVES: f64 = 0.05;

/// The minimum change in a priority's share of requests that updates a failover plan while requests
/// are being shed. It is lower than `MIX_MOVES`, because the mix then determines which requests are
/// rejected.
const MIX_MOVES_SHEDDING: f64 = 0.02;

/// The period, in seconds, over which each priority's share of requests is measured. It is used to
/// estimate the sample size, so that random variation at low traffic is ignored.
const MIX_SECONDS: f64 = 10.0;

/// The minimum time between failover plans while traffic is gradually returning to a recovered
/// region. The updates are spaced out because each plan is committed and sent to every agent.
pub const DWELL: Duration = Duration::from_millis(200);

/// The smallest step by which traffic gradually returns to its preferred region after a failover.
/// The step is a share of the traffic of one group of points of presence.
const LEAST_PART: f64 = 0.02;

/// A list of regions in order of preference. POPs with the same list are planned as one group,
/// called an origin.
pub type RegionOrder = Vec<RegionName>;

/// The distribution of a service's traffic over its regions.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Plan {
    /// The plan for each group of POPs, keyed by the group's order of preferred regions.
    pub origins: BTreeMap<RegionOrder, OriginPlan>,
    /// Each region's capacity and state, and the load that the plan assigns to it.
    pub regions: BTreeMap<RegionName, RegionStatistics>,
    /// The requests per second that are shed because no region has capacity for them.
    pub shed: f64,
    /// The time at which the plan was computed.
    pub created: Timestamp,
}

/// How a failover plan distributes the traffic of one origin, which is a group of points of
/// presence (POPs) with the same order of preferred regions. Each list has one entry per region, in
/// that order.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct OriginPlan {
    /// The requests per second that this group of points of presence needs to have served.
    pub demand: f64,
    /// Each priority's share of the requests from this group of points of presence. Agents use the
    /// shares to send the most important requests to the most preferred region, and to shed the
    /// least important.
    pub mix: Mix,
    /// The share of the demand sent to each region, from 0 to 1. The remainder is shed.
    pub shares: Vec<f64>,
    /// The additional share of the demand that each region could accept, from 0 to 1.
    pub headrooms: Vec<f64>,
    /// The index of the region that gets the traffic while all is well. It is 0, unless the requests
    /// follow a write region that these POPs do not list first.
    pub home: usize,
}

/// A region's capacity, state and assigned load in a failover plan.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct RegionStatistics {
    /// The region's capacity in requests per second. If unknown (`None`), the plan does not limit
    /// the region.
    pub capacity: Option<f64>,
    /// Whether the capacity comes from the configuration, as opposed to being learned.
    pub configured: bool,
    /// The share of the region's capacity that its breaker admits, from 0 to 1.
    pub admission: f64,
    /// Whether an operator has drained the region.
    pub drained: bool,
    /// The requests per second that the plan sends to the region.
    pub planned: f64,
}

/// The inputs from which a failover plan is computed.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PlanInput {
    /// Every region of the service.
    pub regions: BTreeMap<RegionName, RegionInput>,
    /// The requests per second of each priority, for each group of points of presence. A group is
    /// identified by its order of preferred regions, which contains only regions of this service.
    pub origins: BTreeMap<RegionOrder, ByPriority>,
    /// Share of a region's capacity that traffic from other regions may fill, (0, 1].
    pub target_utilization: f64,
    /// The share of the demand that fails back to its preferred region each second, in (0, 1].
    /// Infinity moves all of it at once, which is used when the failover regions are full.
    pub failback_per_second: f64,
}

/// The current state of one region, as an input to the failover plan.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct RegionInput {
    /// The region's capacity in requests per second, or `None` if unknown.
    pub capacity: Option<f64>,
    /// Whether the capacity comes from the configuration, as opposed to being learned.
    pub configured: bool,
    /// The share of requests that the region's breaker admits. The share is 0 while the breaker is
    /// OPEN or HALF_OPEN, and rises gradually after the breaker closes.
    pub admission: f64,
    /// Whether an operator has drained the region.
    pub drained: bool,
    /// Whether the region shows no signs of failure, so that traffic may return to it. Its failure
    /// score must be below half of the score that opens a breaker.
    pub calm: bool,
}

/// Traffic shares smaller than this are treated as zero, because they can only be floating-point
/// rounding errors.
const NOTHING: f64 = 1e-9;

/// Computes a failover plan. The calling code commits the result if it [differs](Plan::differs)
/// from the active plan.
///
/// A group of POPs without demand is assigned its first region that admits requests, so that its
/// first request has a destination.
pub fn plan(input: &PlanInput, previous: Option<&Plan>, now: Timestamp) -> Plan {
    let bounds = Bounds {
        held: previous,
        back: previous,
        ..Bounds::default()
    };
    work_out(input, bounds, now).plan
}

/// Returns the demand that a new failover plan should assume. The previous plan's value (`planned`)
/// is kept while the real `demand` stays close to it, so that plans do not follow noise. A rise or
/// a large drop is adopted immediately, and a small drop only once the previous plan is old.
fn held(planned: f64, demand: f64, age: Duration) -> f64 {
    let risen = demand > planned * (1.0 + RISE);
    let fallen = demand < planned * FALL;
    if risen || fallen || age >= HOLD {
        demand
    } else {
        planned
    }
}

/// Returns the split of traffic among priorities that the failover plan should assume. The previous
/// split (`planned`) is kept while the split of the real `demand` stays close to it, so that plans
/// do not follow noise.
pub(crate) fn followed(planned: Mix, demand: ByPriority, sheds: bool) -> Mix {
    let total = demand.total();
    if !(total > 0.0 && total.is_finite()) {
        return planned;
    }
    let old = planned.shares();
    let new = Mix::of(demand).shares();
    let moves = |priority: Priority| (new[priority] - old[priority]).abs();
    let most = Priority::ALL.map(moves).into_iter().fold(0.0, f64::max);
    let bar = if sheds { MIX_MOVES_SHEDDING } else { MIX_MOVES };
    let chance = 1.0 / (total * MIX_SECONDS).sqrt();
    if most > bar.max(chance) {
        Mix::of(demand)
    } else {
        planned
    }
}

/// Returns the time between successive failover plans while traffic gradually returns to its
/// preferred region.
pub(crate) fn back_interval(failback_per_second: f64) -> Duration {
    let least = LEAST_PART / failback_per_second.clamp(0.001, 1.0);
    Duration::from_secs_f64(least).max(DWELL)
}

/// Returns the share of the demand that the next failover plan may move back to its preferred
/// region. The share grows with the `age` of the active plan, up to one step of a gradual failback.
pub(crate) fn back_part(failback_per_second: f64, age: Duration) -> f64 {
    let age = age.min(back_interval(failback_per_second));
    failback_per_second.clamp(0.0, 1.0) * age.as_secs_f64()
}

impl Plan {
    /// Returns the total demand that the plan was computed for, in requests per second.
    pub fn demand(&self) -> f64 {
        self.origins.values().map(|origin| origin.demand).sum()
    }

    /// Returns how much traffic the failover plan `next` routes or sheds differently from this
    /// plan, in requests per second.
    pub(crate) fn moved(&self, next: &Self) -> f64 {
        let moved = |(order, origin): (&RegionOrder, &OriginPlan)| {
            let shares = self.origins.get(order)?.shares.iter().zip(&origin.shares);
            let less: f64 = shares.clone().map(|(old, new)| (old - new).max(0.0)).sum();
            let more: f64 = shares.map(|(old, new)| (new - old).max(0.0)).sum();
            Some(less.max(more) * origin.demand)
        };
        next.origins.iter().filter_map(moved).sum()
    }

    /// Recalculates the plan's totals from its traffic shares: the requests per second sent to each
    /// region, and the requests per second that are shed.
    pub(crate) fn recount(&mut self) {
        let Self {
            origins,
            regions,
            shed,
            ..
        } = self;
        regions.values_mut().for_each(|region| region.planned = 0.0);
        *shed = 0.0;
        for (order, origin) in origins.iter() {
            for (name, share) in order.iter().zip(&origin.shares) {
                if let Some(region) = regions.get_mut(name) {
                    region.planned += share * origin.demand;
                }
            }
            let left = 1.0 - origin.shares.iter().sum::<f64>();
            if left > NOTHING {
                *shed += left * origin.demand;
            }
        }
    }

    /// Returns whether all traffic goes to its home region.
    pub fn all_home(&self) -> bool {
        self.origins.values().all(OriginPlan::is_home)
    }

    /// Returns whether the plan sheds a significant share of the demand.
    pub fn sheds(&self) -> bool {
        self.shed > 0.005 * self.demand()
    }
}

impl OriginPlan {
    /// Returns the running totals of the traffic shares that the failover plan gives to regions, in
    /// order of preference. Item `n` is the share of the demand served by the first `n + 1`
    /// regions.
    fn reach(&self) -> impl Iterator<Item = f64> {
        self.shares.iter().scan(0.0, |sum, share| {
            *sum += share;
            Some(*sum)
        })
    }

    /// Returns the share of the demand that goes to the home region.
    pub fn home_share(&self) -> f64 {
        self.shares.get(self.home).copied().unwrap_or(1.0)
    }

    fn is_home(&self) -> bool {
        self.home_share() > 1.0 - NOTHING
    }
}

impl RegionStatistics {
    /// Returns whether the region accepts any requests.
    pub const fn takes(&self) -> bool {
        self.admission > 0.0 && !self.drained
    }

    /// Returns two limits on the region's total load, in requests per second. Failover traffic is
    /// accepted up to the first limit, which is the target utilization. Traffic that prefers this
    /// region (`home`) is accepted up to the second limit, which may be as high as the full
    /// capacity.
    fn limits(&self, target_utilization: f64, home: f64) -> (f64, f64) {
        match self.capacity.filter(|_| self.configured) {
            _ if !self.takes() => (0.0, 0.0),
            None => (f64::INFINITY, f64::INFINITY),
            Some(capacity) => {
                let whole = self.admission * capacity;
                let target = target_utilization * whole;
                (target, target.max(home.min(whole)))
            }
        }
    }
}

impl RegionInput {
    /// Returns whether the region accepts any requests.
    pub const fn takes(&self) -> bool {
        self.admission > 0.0 && !self.drained
    }
}
