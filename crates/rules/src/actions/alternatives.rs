//! Answers whether a service's other regions could take over one backend's traffic.
//!
//! The fleet's breakers and throttles, candidate configurations and agents' local breakers all call
//! [`alternatives`], each with its own view of the regions. If two of them used different rules,
//! one would reject requests that have nowhere else to go.
//!
//! The function runs the [failover planner](crate::plan) with and without the backend, as `rampctl
//! survive` does. The demand that only the second plan sheds is the demand without an alternative.

use std::collections::BTreeMap;

use crate::{
    health::{Leaving, Standby},
    ids::RegionName,
    moves::Interchangeable,
    plan::{PlanInput, RegionInput, RegionOrder, plan},
    queue::Elsewhere,
    shed::{ByPriority, Priority},
    time::Timestamp,
};

/// Other regions can replace a backend if they would serve at least this share of its demand. The
/// value is below 1 to allow for rounding.
const ALL_FIT: f64 = 0.99;

/// The requests per second assumed for an idle group of POPs, so that an idle service gets the
/// answer for its next request.
const LEAST_DEMAND: f64 = 1e-6;

/// One view of a service's regions and demand.
#[derive(Debug, Clone)]
pub struct ServiceRegions {
    regions: BTreeMap<RegionName, Standby>,
    demand: BTreeMap<RegionOrder, f64>,
    target_utilization: f64,
}

/// What a service's other regions could do for one backend. The default is that there are none.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Alternatives {
    /// The share of the backend's demand that other regions would serve if its breaker opened, from
    /// 0 to 1.
    pub absorbed: f64,
    /// The share of a slow backend's demand that a throttle may push to other regions, from 0 to 1.
    pub overflow: f64,
    /// The queues of the other regions, and the overflow in requests per second.
    pub elsewhere: Elsewhere,
    /// Whether another region responds and may take some of the backend's requests, however few.
    pub has_standby: bool,
    /// Whether another region could take over if an operator or a role check agreed.
    pub has_waiting_standby: bool,
    /// The service's `failover.interchangeable`, if the backend is its write region.
    pub write_region: Option<Interchangeable>,
    /// Whether the other regions could replace the backend if it were slow. They must then also be
    /// clearly faster.
    pub(crate) replace_if_slow: bool,
}

impl Alternatives {
    /// Returns whether opening the backend's breaker would leave some requests without a region.
    pub fn is_alone(&self) -> bool {
        self.absorbed < ALL_FIT
    }

    /// Returns the alternatives of a write region. No other region can take its writes, so it is
    /// treated like a service's only region.
    #[must_use]
    pub fn of_write_region(self, interchangeable: Interchangeable) -> Self {
        let may_move_reads = !interchangeable.reads_follow_writes();
        Self {
            absorbed: 0.0,
            overflow: if may_move_reads { self.overflow } else { 0.0 },
            elsewhere: Elsewhere {
                room: 0.0,
                ..self.elsewhere
            },
            has_standby: self.has_standby,
            has_waiting_standby: self.has_standby || self.has_waiting_standby,
            write_region: Some(interchangeable),
            replace_if_slow: may_move_reads && self.replace_if_slow && !self.is_alone(),
        }
    }

    /// Returns the alternatives for calling code that knows only whether the backend is alone.
    pub fn assumed(is_alone: bool) -> Self {
        Self {
            absorbed: if is_alone { 0.0 } else { 1.0 },
            replace_if_slow: true,
            ..Self::default()
        }
    }
}

/// Returns what the service's other regions could do for the backend in `region`, whose state is
/// `from`.
pub fn alternatives(region: &str, from: &Leaving, service: &ServiceRegions) -> Alternatives {
    let replacing =
        |from: &Leaving| service.absorbed(region, |_, standby| standby.judged_for(from).room(from));
    let if_slow = Leaving {
        is_slow: true,
        has_moved: true,
        ..*from
    };
    // A throttle rejects the same share of every POP's requests, so it counts only on the regions
    // that all of those POPs can use.
    let overflow_to = |name: &RegionName, standby: &Standby| {
        if from.queue.is_slow() && service.is_shared(region, name) {
            standby.overflow_capacity(service.target_utilization)
        } else {
            0.0
        }
    };
    let overflow = service.absorbed(region, overflow_to);

    let others = service.others(region);
    let queues = others.clone().map(|(_, standby)| &standby.queue);
    let takers = others
        .clone()
        .filter(|(name, standby)| overflow_to(name, standby) > 0.0);
    let waits = takers.map(|(_, standby)| standby.queue.queued());
    Alternatives {
        absorbed: replacing(from),
        overflow,
        elsewhere: Elsewhere {
            room: overflow * from.queue.wanted,
            excess: waits.reduce(f64::min).unwrap_or_default(),
            patience: queues.clone().find_map(|queue| queue.patience),
            stay: queues.map(|queue| queue.stay).fold(0.0, f64::max),
            sends_callers: false,
        },
        has_standby: others.clone().any(|(name, standby)| {
            service.is_listed(region, name) && standby.judged_for(from).takes_some()
        }),
        has_waiting_standby: false,
        write_region: None,
        replace_if_slow: replacing(&if_slow) >= ALL_FIT,
    }
}

impl ServiceRegions {
    /// Creates a view. `regions` includes the backend in question, of which only the capacity is
    /// used. `demand` has the requests per second of each group of POPs, with the regions that the
    /// group may use. Failover traffic may fill `target_utilization` of a region's capacity.
    pub fn new(
        regions: BTreeMap<RegionName, Standby>,
        demand: impl IntoIterator<Item = (RegionOrder, f64)>,
        target_utilization: f64,
    ) -> Self {
        let mut by_order = BTreeMap::new();
        for (order, rate) in demand {
            *by_order.entry(order).or_default() += rate.max(LEAST_DEMAND);
        }
        Self {
            regions,
            demand: by_order,
            target_utilization,
        }
    }

    fn others<'a>(
        &'a self,
        region: &'a str,
    ) -> impl Iterator<Item = (&'a RegionName, &'a Standby)> + Clone {
        self.regions
            .iter()
            .filter(move |(name, _)| name.as_str() != region)
    }

    fn orders_with<'a>(&'a self, region: &'a str) -> impl Iterator<Item = &'a RegionOrder> {
        let orders = self.demand.keys();
        orders.filter(move |order| order.iter().any(|name| name.as_str() == region))
    }

    /// Returns whether some POP that may use `region` may also use `other`.
    fn is_listed(&self, region: &str, other: &RegionName) -> bool {
        self.orders_with(region).any(|order| order.contains(other))
    }

    /// Returns whether every POP that may use `region` may also use `other`.
    fn is_shared(&self, region: &str, other: &RegionName) -> bool {
        self.orders_with(region).all(|order| order.contains(other))
    }

    /// Returns the share of the demand for `region` that the planner finds other regions for.
    /// `capacity` gives each of those regions' requests per second, or 0 if it takes nothing.
    fn absorbed(&self, region: &str, capacity: impl Fn(&RegionName, &Standby) -> f64) -> f64 {
        // Agents ask after every request, so the two usual answers are given without planning.
        let mut targets = self
            .others(region)
            .filter(|(name, standby)| capacity(name, standby) > 0.0 && self.is_listed(region, name))
            .peekable();
        if targets.peek().is_none() {
            return 0.0;
        }
        let total: f64 = self.demand.values().sum();
        if targets.any(|(name, standby)| {
            standby.availability.admission() >= 1.0
                && self.target_utilization * capacity(name, standby) >= total
                && self.is_shared(region, name)
        }) {
            return 1.0;
        }

        let regions = self.regions.iter().map(|(name, standby)| {
            let input = if name.as_str() != region {
                region_input(capacity(name, standby), standby.availability.admission())
            } else if standby.capacity > 0.0 {
                region_input(standby.capacity, 1.0)
            } else {
                // Ask what would become of the requests if this empty region had to serve them.
                region_input(f64::INFINITY, 1.0)
            };
            (name.clone(), input)
        });
        let origins = self.demand.iter().map(|(order, rate)| {
            let mut rates = ByPriority::default();
            rates[Priority::Normal] = *rate;
            (order.clone(), rates)
        });
        let mut input = PlanInput {
            regions: regions.collect(),
            origins: origins.collect(),
            target_utilization: self.target_utilization,
            failback_per_second: f64::INFINITY,
        };
        let with = plan(&input, None, Timestamp::default());
        if let Some(own) = input.regions.get_mut(region) {
            own.admission = 0.0;
        }
        let without = plan(&input, None, Timestamp::default());
        let served = with.regions.get(region).map_or(0.0, |own| own.planned);
        (1.0 - (without.shed - with.shed) / served.max(LEAST_DEMAND)).clamp(0.0, 1.0)
    }
}

fn region_input(capacity: f64, admission: f64) -> RegionInput {
    RegionInput {
        capacity: capacity.is_finite().then_some(capacity),
        configured: capacity.is_finite(),
        admission: if capacity > 0.0 { admission } else { 0.0 },
        drained: false,
        calm: true,
    }
}

#[cfg(test)]
mod tests;
