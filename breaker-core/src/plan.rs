//! Failover by headroom: one plan for all gateways says which region serves which share of a
//! service's traffic, so that no surviving region is overloaded.
//!
//! A waterfall: each origin's demand goes to its first region up to that region's room, the
//! rest to the second, and so on. Origins that meet in a region share its room in proportion to
//! their remaining demand. Demand that fits nowhere is shed, lowest priority first, also across
//! origins: see `priorities`.
//!
//! * Traffic from other regions may fill a region to `target utilization · admission ·
//!   capacity`; its own clients may use all of `admission · capacity`, since moving or shedding
//!   them on a calm day would help nobody.
//! * Traffic leaves a failing region at once. It returns gradually, a share of the demand a
//!   second, and only into regions without signs of failure. A ramp's admission is a second
//!   bound; the lower one applies.
//! * A gradual return never sheds: traffic that would be shed goes wherever there is room.
//! * A learned capacity is no limit: it shows what a region has served, not what it can serve.
//!   Its real limit is found by sending more and metering it as soon as it refuses or slows
//!   down.
//! * Planned demand and its mix of priorities change only with notable moves, so that plans do
//!   not follow noise: see `held` and `followed`.

pub mod bands;
mod change;
mod headroom;
mod priorities;
pub mod strategy;
mod waterfall;

use std::{collections::BTreeMap, time::Duration};

pub use change::Change;
pub(crate) use waterfall::{Bounds, work_out};

use crate::{
    ids::RegionName,
    shed::{ByPriority, Mix, Priority},
    time::Timestamp,
};

/// Demand counts once it exceeds the planned one by this share, by which a surviving region may
/// thus be overfilled. Small, since random bursts come on top.
pub(crate) const RISE: f64 = 0.03;

/// Demand counts at once when it falls below this share of the planned one. Noise of ± 10 %
/// falls no lower than 0.9 / 1.1 of its own peak.
const FALL: f64 = 0.8;

/// A smaller fall counts once the plan has been in force for this long.
const HOLD: Duration = Duration::from_secs(60);

/// Change of a priority's share of the demand that updates the mix.
const MIX_MOVES: f64 = 0.05;

/// The same while requests are shed.
const MIX_MOVES_SHEDDING: f64 = 0.02;

/// Seconds of demand that a mix is measured over: with few requests, it moves by chance.
const MIX_SECONDS: f64 = 10.0;

/// Least time between plans that follow a ramp or a return, since each is committed and sent to
/// every agent.
pub const DWELL: Duration = Duration::from_millis(200);

/// Least part of an origin's demand that is worth moving back by itself.
const LEAST_PART: f64 = 0.02;

/// The regions that some agents prefer, in order. It identifies an origin.
pub type RegionOrder = Vec<RegionName>;

/// The distribution of a service's traffic over its regions.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Plan {
    /// By region order.
    pub origins: BTreeMap<RegionOrder, OriginPlan>,
    /// Each region's figures, before and after.
    pub regions: BTreeMap<RegionName, RegionFigures>,
    /// Requests a second that no region has room for.
    pub shed: f64,
    /// When it was made.
    pub created: Timestamp,
}

/// The distribution of one origin's traffic. Lists have one entry for each region of its order.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct OriginPlan {
    /// Its demand in requests a second.
    pub demand: f64,
    /// The demand's mix of priorities. It decides which requests a share consists of: the
    /// nearest region gets the most important ones, and the least important are shed.
    pub mix: Mix,
    /// Share of its demand for each region, 0 to 1; the rest is shed.
    pub shares: Vec<f64>,
    /// Further share of its demand that would fit there, 0 to 1.
    pub headrooms: Vec<f64>,
}

/// One region as a plan sees it.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct RegionFigures {
    /// Requests a second it takes; `None`: not known, and so no limit.
    pub capacity: Option<f64>,
    /// The capacity is from the configuration, not learned.
    pub configured: bool,
    /// Share of its capacity that its breaker admits, 0 to 1.
    pub admission: f64,
    /// An operator drains it.
    pub drained: bool,
    /// Requests a second that the plan sends there.
    pub planned: f64,
}

/// The input of a plan.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PlanInput {
    /// Every region of the service.
    pub regions: BTreeMap<RegionName, RegionInput>,
    /// Demand in requests a second, by region order. Orders hold regions of the
    /// service only.
    pub origins: BTreeMap<RegionOrder, ByPriority>,
    /// Share of a region's capacity that traffic from other regions may fill, (0, 1].
    pub target_utilization: f64,
    /// Share of an origin's demand that moves back home each second, (0, 1]; infinite: all of it at
    /// once, as the regions that took it are full.
    pub failback_per_second: f64,
}

/// One region as it is.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct RegionInput {
    /// Requests a second it takes; `None`: not known.
    pub capacity: Option<f64>,
    /// The capacity is from the configuration.
    pub configured: bool,
    /// The share that its breaker admits: 0 while OPEN or HALF_OPEN, the ramp's value after.
    pub admission: f64,
    /// An operator drains it.
    pub drained: bool,
    /// It shows no sign of failure (score below half of the one that convicts): traffic may
    /// return.
    pub calm: bool,
}

/// Smaller shares are rounding errors.
const NOTHING: f64 = 1e-9;

/// Computes where traffic goes. Pure; the caller commits the plan if it
/// [differs](Plan::differs) from the one in force.
///
/// An origin without demand gets its first region that admits requests, for its first request.
pub fn plan(input: &PlanInput, previous: Option<&Plan>, now: Timestamp) -> Plan {
    let bounds = Bounds {
        held: previous,
        back: previous,
        at_once: None,
        within: None,
    };
    work_out(input, bounds, now).plan
}

/// The demand to plan for: the planned one while the real one is near it. It rises at once and
/// falls late.
fn held(planned: f64, demand: f64, age: Duration) -> f64 {
    let risen = demand > planned * (1.0 + RISE);
    let fallen = demand < planned * FALL;
    match risen || fallen || age >= HOLD {
        true => demand,
        false => planned,
    }
}

/// The mix to plan for: the planned one while the real one is near it.
pub(crate) fn followed(planned: Mix, demand: ByPriority, sheds: bool) -> Mix {
    let total = demand.total();
    if !(total > 0.0 && total.is_finite()) {
        return planned;
    }
    let (old, new) = (planned.shares(), Mix::of(demand).shares());
    let moves = |priority: Priority| (new[priority] - old[priority]).abs();
    let most = Priority::ALL.map(moves).into_iter().fold(0.0, f64::max);
    let bar = if sheds { MIX_MOVES_SHEDDING } else { MIX_MOVES };
    let chance = 1.0 / (total * MIX_SECONDS).sqrt();
    match most > bar.max(chance) {
        true => Mix::of(demand),
        false => planned,
    }
}

/// Time between plans that return traffic.
pub(crate) fn back_interval(failback_per_second: f64) -> Duration {
    let least = LEAST_PART / failback_per_second.clamp(0.001, 1.0);
    Duration::from_secs_f64(least).max(DWELL)
}

/// Share of an origin's demand that may return `age` after the plan in force was made.
pub(crate) fn back_part(failback_per_second: f64, age: Duration) -> f64 {
    let age = age.min(back_interval(failback_per_second));
    failback_per_second.clamp(0.0, 1.0) * age.as_secs_f64()
}

impl Plan {
    /// The demand it was made for, in requests a second.
    pub fn demand(&self) -> f64 {
        self.origins.values().map(|origin| origin.demand).sum()
    }

    /// Requests a second that `next` sends to another region than this plan, or sheds.
    pub(crate) fn moved(&self, next: &Self) -> f64 {
        let moved = |(order, origin): (&RegionOrder, &OriginPlan)| {
            let shares = self.origins.get(order)?.shares.iter().zip(&origin.shares);
            let less: f64 = shares.clone().map(|(old, new)| (old - new).max(0.0)).sum();
            let more: f64 = shares.map(|(old, new)| (new - old).max(0.0)).sum();
            Some(less.max(more) * origin.demand)
        };
        next.origins.iter().filter_map(moved).sum()
    }

    /// Recalculates the load of each region and the shed demand.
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

    /// Every origin's traffic goes to its first region.
    pub fn all_home(&self) -> bool {
        self.origins.values().all(OriginPlan::home)
    }

    /// It sheds a notable share of the demand.
    pub fn sheds(&self) -> bool {
        self.shed > 0.005 * self.demand()
    }
}

impl OriginPlan {
    /// For each `n`, the share of its demand that stays within the first `n + 1` regions.
    fn reach(&self) -> impl Iterator<Item = f64> {
        self.shares.iter().scan(0.0, |sum, share| {
            *sum += share;
            Some(*sum)
        })
    }

    fn home(&self) -> bool {
        self.shares.first().is_none_or(|home| *home > 1.0 - NOTHING)
    }
}

impl RegionFigures {
    /// It takes requests at all.
    pub const fn takes(&self) -> bool {
        self.admission > 0.0 && !self.drained
    }

    /// Its limits in requests a second: with traffic from other regions, and in all. The second
    /// is higher where its own clients want `home` beyond the target, up to its capacity.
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
    /// It takes requests at all.
    pub(crate) const fn takes(&self) -> bool {
        self.admission > 0.0 && !self.drained
    }
}
