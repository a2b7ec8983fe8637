//! Distributes demand over regions in order of preference, ignoring priorities.
//!
//! Each group of POPs (a `Flow`) first fills its first-choice region (a `Basin`), then its second
//! choice, and so on. A `ring` is an index into that order of preference.
//!
//! Headroom is the spare capacity that requests may use immediately when their planned
//! region rejects them.
//!
//! The capacity that a failover plan leaves unused is divided so that all groups of points of
//! presence can use their shares at the same time. Without this division, rejected requests would
//! overload the next region when a breaker opens before the plan is updated, or when an agent's
//! local breaker opens.

use std::collections::BTreeMap;

use super::{
    NOTHING, OriginPlan, Plan, PlanInput, RegionInput, RegionOrder, RegionStatistics, back_part,
    followed, held,
};
use crate::{
    ids::RegionName,
    rules::Mechanism,
    shed::{ByPriority, Mix},
    time::Timestamp,
};

/// The constraints that earlier failover plans place on a new one.
#[derive(Clone, Copy, Default)]
pub(crate) struct Bounds<'a> {
    /// An earlier failover plan whose demand and mix of request priorities the new plan reuses, so
    /// that plans do not follow noise. Values that have changed significantly are not reused.
    pub(crate) held: Option<&'a Plan>,
    /// The earlier failover plan that is the starting point for moving traffic gradually back to
    /// its preferred regions. If `None`, traffic moves back immediately.
    pub(crate) back: Option<&'a Plan>,
    /// A region to which traffic may fail back all at once instead of gradually. Traffic may also
    /// fail back at once to every less preferred region.
    pub(crate) at_once: Option<&'a str>,
    /// The regions that the new plan may use: for each order of preference, one flag per region. If
    /// `None`, all regions may be used.
    pub(crate) within: Option<&'a BTreeMap<RegionOrder, Vec<bool>>>,
    /// Whether the regions outside `within` still offer their spare capacity.
    pub(crate) has_room_outside: bool,
    /// The index of the region that comes first, for each order that does not begin with its home.
    pub(crate) homes: Option<&'a BTreeMap<RegionOrder, usize>>,
}

/// A computed failover plan, with a flag that says whether more traffic will return to its
/// preferred regions in a later plan.
pub(crate) struct Planned {
    pub(crate) plan: Plan,
    /// Whether the gradual failback is incomplete, so that more traffic will return in a later
    /// plan.
    pub(crate) held_back: bool,
}

/// Computes a failover plan within the constraints of `bounds`.
pub(crate) fn work_out(input: &PlanInput, bounds: Bounds<'_>, now: Timestamp) -> Planned {
    let mut water = Waterfall::new(input, bounds, now);
    let held_back = water.pour(true);
    water.pour(false);
    water.put_priorities_first();
    water.assign_idle();
    if bounds.has_room_outside {
        let outlets = water.flows.iter_mut().flat_map(|flow| &mut flow.outlets);
        outlets.for_each(|outlet| outlet.most = outlet.admitted);
    }
    Planned {
        plan: water.finish(now),
        held_back,
    }
}

pub(super) struct Waterfall<'a> {
    pub(super) regions: BTreeMap<&'a RegionName, Basin>,
    pub(super) flows: Vec<Flow<'a>>,
}

/// A region's limits and assigned load while a plan is being computed.
pub(super) struct Basin {
    figures: RegionStatistics,
    /// The load up to which the region accepts failover traffic, in requests per second. Infinite
    /// if its capacity is unknown.
    limit: f64,
    /// The load up to which the region accepts traffic that has it as first choice, in requests per
    /// second.
    home_limit: f64,
    pub(super) load: f64,
}

/// The demand of one group of POPs while it is being distributed over regions.
pub(super) struct Flow<'a> {
    /// The order in which the POPs list the regions.
    listed: &'a RegionOrder,
    /// The index of the home region in `listed`.
    home: usize,
    /// The regions in the order in which they are filled, which is `listed` with the home first.
    order: Vec<&'a RegionName>,
    /// The total demand of this group of POPs, in requests per second.
    pub(super) demand: f64,
    pub(super) mix: Mix,
    pub(super) left: f64,
    pub(super) outlets: Vec<Outlet>,
}

/// The traffic from one group of POPs to one of its regions.
pub(super) struct Outlet {
    /// The load assigned to the region, in requests per second.
    pub(super) load: f64,
    pub(super) share: f64,
    /// The largest share of the POP group's demand that the region's breaker admits, regardless of
    /// the region's capacity.
    pub(super) most: f64,
    /// What `most` would be if the plan could use every region.
    admitted: f64,
    /// A cap on load, in requests per second, that keeps the return of traffic gradual after a
    /// failover. The cap covers the traffic from one group of points of presence to this region and
    /// all more preferred regions together.
    reach: f64,
}

impl<'a> Waterfall<'a> {
    fn new(input: &'a PlanInput, bounds: Bounds<'_>, now: Timestamp) -> Self {
        let flows: Vec<Flow<'a>> = input
            .origins
            .iter()
            .map(|(order, demand)| {
                let demand = ByPriority(demand.0.map(positive));
                Flow::new(input, bounds, order, demand, now)
            })
            .collect();
        let mut homes: BTreeMap<&RegionName, f64> = BTreeMap::new();
        for flow in &flows {
            if let (Some(home), Some(outlet)) = (flow.order.first(), flow.outlets.first()) {
                *homes.entry(*home).or_default() += flow.demand * outlet.most;
            }
        }
        let basin = |(name, region): (&'a RegionName, &RegionInput)| {
            let home = homes.get(name).copied().unwrap_or_default();
            (name, Basin::new(region, input.target_utilization, home))
        };
        Self {
            regions: input.regions.iter().map(basin).collect(),
            flows,
        }
    }

    /// Distributes the still unassigned demand over the regions. If `slowly` is true, traffic may
    /// return to its preferred region only at the gradual failback rate. Returns whether that rate
    /// limit kept any traffic from returning.
    pub(super) fn pour(&mut self, slowly: bool) -> bool {
        let mut held_back = false;
        for ring in 0..self.rings() {
            for (name, basin) in &mut self.regions {
                let here = |flow: &&mut Flow<'_>| flow.order.get(ring) == Some(name);
                let mut flows: Vec<_> = self.flows.iter_mut().filter(here).collect();
                let room = basin.room(ring);
                let wants: Vec<f64> = flows.iter().map(|f| f.want(ring, slowly)).collect();
                let wanted: f64 = wants.iter().sum();
                let part = if wanted > room { room / wanted } else { 1.0 };
                for (flow, want) in flows.iter_mut().zip(wants) {
                    held_back |=
                        part >= 1.0 && flow.want(ring, false) > want + NOTHING * flow.demand;
                    flow.give(ring, want * part);
                    basin.load += want * part;
                }
            }
        }
        held_back
    }

    /// Returns the number of regions in the longest order of preference of any POP group.
    /// Distributing the demand takes one round for each position in that order.
    pub(super) fn rings(&self) -> usize {
        self.flows.iter().map(|f| f.order.len()).max().unwrap_or(0)
    }

    /// Gives a region to each group of POPs that currently has no demand. The group gets its most
    /// preferred region that admits requests, favouring regions with spare capacity.
    fn assign_idle(&mut self) {
        for flow in self.flows.iter_mut().filter(|flow| flow.demand <= 0.0) {
            let open = |at: &usize| flow.outlets.get(*at).is_some_and(|o| o.most > 0.0);
            let all = || (0..flow.order.len()).filter(open);
            let roomy = |at: &usize| {
                let basin = flow.order.get(*at).and_then(|name| self.regions.get(*name));
                basin.is_some_and(|basin| basin.room(1) > 0.0)
            };
            let at = all().find(roomy).or_else(|| all().next());
            if let Some(outlet) = at.and_then(|at| flow.outlets.get_mut(at)) {
                outlet.share = 1.0;
            }
        }
    }

    fn finish(mut self, now: Timestamp) -> Plan {
        for flow in self.flows.iter_mut().filter(|flow| flow.demand > 0.0) {
            for outlet in &mut flow.outlets {
                outlet.share = (outlet.load / flow.demand).clamp(0.0, 1.0);
            }
        }
        let headrooms = headrooms(&self);
        let origins = self.flows.iter().zip(headrooms).map(|(flow, headrooms)| {
            let mut origin = OriginPlan {
                demand: flow.demand,
                mix: flow.mix,
                shares: flow.outlets.iter().map(|outlet| outlet.share).collect(),
                headrooms,
                home: flow.home,
            };
            for list in [&mut origin.shares, &mut origin.headrooms] {
                if let Some(up_to_home) = list.get_mut(..=flow.home) {
                    up_to_home.rotate_left(1);
                }
            }
            (flow.listed.clone(), origin)
        });
        let regions = self.regions.iter();
        let mut plan = Plan {
            origins: origins.collect(),
            regions: regions
                .map(|(name, basin)| ((*name).clone(), basin.figures))
                .collect(),
            shed: 0.0,
            created: now,
        };
        plan.recount();
        plan
    }
}

impl Basin {
    fn new(region: &RegionInput, target_utilization: f64, home: f64) -> Self {
        let figures = RegionStatistics {
            capacity: region.capacity.filter(|c| c.is_finite()).map(positive),
            configured: region.configured,
            admission: share(region.admission),
            drained: region.drained,
            planned: 0.0,
        };
        let (limit, home_limit) = figures.limits(share(target_utilization), home);
        Self {
            figures,
            limit,
            home_limit,
            load: 0.0,
        }
    }

    /// Returns the region's spare capacity in requests per second. The result depends on `ring`,
    /// the region's rank in the traffic's order of preference. First-choice traffic (`ring` 0) may
    /// fill the region further than failover traffic.
    pub(super) fn room(&self, ring: usize) -> f64 {
        self.room_beside(self.load, ring)
    }

    /// Returns the spare capacity that the region would have at the given `load`, in requests per
    /// second. `ring` is the region's rank in the traffic's order of preference. First-choice
    /// traffic (`ring` 0) may fill the region further than failover traffic.
    pub(super) fn room_beside(&self, load: f64, ring: usize) -> f64 {
        let limit = match ring {
            0 => self.home_limit,
            _ => self.limit,
        };
        (limit - load).max(0.0)
    }
}

impl<'a> Flow<'a> {
    fn new(
        input: &PlanInput,
        bounds: Bounds<'_>,
        order: &'a RegionOrder,
        rates: ByPriority,
        now: Timestamp,
    ) -> Self {
        let planned = bounds.held.and_then(|plan| {
            let planned = plan.origins.get(order)?;
            let demand = held(planned.demand, rates.total(), now.since(plan.created));
            Some((demand, followed(planned.mix, rates, plan.shed > 0.0)))
        });
        let (demand, mix) = planned.unwrap_or_else(|| (rates.total(), Mix::of(rates)));
        let within = bounds.within.and_then(|within| within.get(order));
        let reach = reach(input, bounds, order, now);
        let outlet = |(at, name): (usize, &RegionName)| {
            let allowed = within.is_none_or(|within| within.get(at).copied().unwrap_or(false));
            let region = input.regions.get(name).filter(|r| r.takes());
            let admitted = match region {
                // Without a configured capacity, only the breaker limits the region's share.
                Some(region) if region.capacity.is_none() || !region.configured => {
                    share(region.admission)
                }
                Some(_) => 1.0,
                None => 0.0,
            };
            Outlet {
                load: 0.0,
                share: 0.0,
                most: if allowed { admitted } else { 0.0 },
                admitted,
                reach: reach.get(at).map_or(f64::INFINITY, |reach| reach * demand),
            }
        };
        let home = bounds.homes.and_then(|homes| homes.get(order));
        let home = home.copied().unwrap_or_default();
        let mut filled = Vec::from_iter(order.iter().enumerate());
        if let Some(up_to_home) = filled.get_mut(..=home) {
            up_to_home.rotate_right(1);
        }
        Self {
            listed: order,
            home,
            order: filled.iter().map(|(_, name)| *name).collect(),
            demand,
            mix,
            left: demand,
            outlets: filled.into_iter().map(outlet).collect(),
        }
    }

    /// Returns how many more requests per second this group of points of presence would send to one
    /// region. `ring` is the region's index in the group's order of preference.
    pub(super) fn want(&self, ring: usize, slowly: bool) -> f64 {
        let Some(outlet) = self.outlets.get(ring) else {
            return 0.0;
        };
        let want = self.left.min(outlet.most * self.demand - outlet.load);
        let nearer = || {
            self.outlets
                .iter()
                .take(ring + 1)
                .map(|o| o.load)
                .sum::<f64>()
        };
        let want = if slowly {
            want.min(outlet.reach - nearer())
        } else {
            want
        };
        want.max(0.0)
    }

    pub(super) fn give(&mut self, ring: usize, load: f64) {
        if let Some(outlet) = self.outlets.get_mut(ring) {
            outlet.load += load;
            self.left -= load;
        }
    }

    pub(super) fn order(&self) -> &[&'a RegionName] {
        &self.order
    }
}

/// Returns the caps that keep a failback gradual, one per region in order of preference. Each is
/// the maximum share of the demand for that region and all more preferred ones combined. The last
/// region has no cap, because no traffic fails back to it.
fn reach(input: &PlanInput, bounds: Bounds<'_>, order: &RegionOrder, now: Timestamp) -> Vec<f64> {
    let bounding = bounds
        .back
        .filter(|_| input.failback_per_second.is_finite());
    let Some((plan, origin)) = bounding.and_then(|plan| Some((plan, plan.origins.get(order)?)))
    else {
        return Vec::new();
    };
    let part = back_part(input.failback_per_second, now.since(plan.created));
    let inner = order.len().saturating_sub(1);
    let slowly = |name: &&RegionName| bounds.at_once != Some(name.as_str());
    let regions = order.iter().take(inner).take_while(slowly);
    let regions = regions.zip(origin.reach());
    regions
        .map(|(name, reach)| {
            let calm = input.regions.get(name).is_some_and(|region| region.calm);
            reach
                + if calm || (reach < 1.0 && !Mechanism::CalmFailback.decides()) {
                    part
                } else {
                    0.0
                }
        })
        .collect()
}

fn positive(value: f64) -> f64 {
    // Treat NaN and infinity as 0, so that the result is always a finite, non-negative number.
    if value.is_finite() {
        value.max(0.0)
    } else {
        0.0
    }
}

fn share(value: f64) -> f64 {
    positive(value).min(1.0)
}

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
