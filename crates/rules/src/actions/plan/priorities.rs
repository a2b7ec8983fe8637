//! Enforces priorities across origins (groups of POPs with the same region order). No CRITICAL
//! request is shed while a region that it could use serves a less important request.
//!
//! Within an origin, the most preferred region gets the most important requests, and the least
//! important are shed. If everything fits, this module changes nothing. Otherwise less important
//! requests are displaced one for one, failover traffic before a region's normal traffic. A
//! displaced request moves to a less preferred region, displaces an even less important request, or
//! is shed.
//!
//! A region's load never increases: requests move in only while they and the remaining traffic fit
//! below the target utilization.

use super::{
    NOTHING,
    waterfall::{Flow, Waterfall},
};
use crate::{
    ids::RegionName,
    shed::Priority::{self, Critical, High, Low, Normal},
};

/// Lists which request priorities may displace which others from a full region. In each pair, the
/// first priority displaces the second. The pairs are processed in this order, so that the most
/// important requests get capacity first and the least important lose it first.
const PAIRS: [(Priority, Priority); 6] = [
    (Critical, Low),
    (Critical, Normal),
    (Critical, High),
    (High, Low),
    (High, Normal),
    (Normal, Low),
];

/// The maximum number of rounds in which important requests displace less important ones from full
/// regions. More than one round is needed only if a displaced request displaces another.
const ROUNDS: usize = 64;

/// An exchange of less important requests for more important ones in one region.
struct Swap<'a> {
    region: &'a RegionName,
    /// The requests per second of important traffic that need room in this region, summed over all
    /// groups of points of presence.
    wanted: f64,
    /// The requests per second of less important traffic that are actually displaced to make room
    /// for important traffic.
    swapped: f64,
    /// For each group of points of presence, the requests per second of less important traffic that
    /// could be displaced from this region.
    offers: Vec<f64>,
}

impl<'a> Waterfall<'a> {
    pub(super) fn put_priorities_first(&mut self) {
        for _ in 0..ROUNDS {
            let mut moved = false;
            for (lacks, yields) in PAIRS {
                for ring in 0..self.rings() {
                    let swaps = self.swaps(lacks, yields, ring);
                    moved |= !swaps.is_empty();
                    swaps.iter().for_each(|swap| self.swap(swap, lacks, ring));
                }
                // Find new regions for the displaced traffic in two passes. The first pass respects
                // the limit on how fast traffic may fail back, so that the traffic does not return
                // to its preferred region ahead of schedule.
                self.pour(true);
                self.pour(false);
            }
            if !moved {
                return;
            }
        }
    }

    /// Returns the exchanges that make room in full regions for unserved requests of priority
    /// `lacks`. Each exchange displaces requests of priority `yields` or lower. `ring` selects
    /// which region each group of points of presence tries: 0 for its first choice, 1 for its
    /// second, and so on.
    fn swaps(&self, lacks: Priority, yields: Priority, ring: usize) -> Vec<Swap<'a>> {
        let of_region = |name: &&'a RegionName| {
            let region = *name;
            let comes = self.flows.iter().filter(|f| f.is_in(region, ring));
            let wanted: f64 = comes.map(|flow| flow.lacks(lacks, ring)).sum();
            if wanted <= 0.0 {
                return None;
            }
            let flows = || self.flows.iter();
            let offers: Vec<f64> = flows().map(|f| f.behind(f.begin(yields), region)).collect();
            let gives: f64 = flows().map(|f| f.behind(f.end(lacks), region)).sum();
            let basin = self.regions.get(region)?;
            let room = basin.room_beside(basin.load - gives, ring);
            let swapped = wanted.min(room).min(offers.iter().sum());
            (swapped > NOTHING * wanted.max(1.0)).then_some(Swap {
                region,
                wanted,
                swapped,
                offers,
            })
        };
        self.regions.keys().filter_map(of_region).collect()
    }

    fn swap(&mut self, swap: &Swap<'_>, lacks: Priority, ring: usize) {
        let mut left = swap.swapped;
        for own in [false, true] {
            let offers = self.flows.iter_mut().zip(&swap.offers);
            let mut offers: Vec<_> = offers
                .filter(|(flow, _)| flow.is_in(swap.region, 0) == own)
                .collect();
            let offered: f64 = offers.iter().map(|(_, offer)| **offer).sum();
            if offered <= 0.0 {
                continue;
            }
            let taken = left.min(offered);
            for (flow, offer) in &mut offers {
                flow.take(swap.region, **offer * taken / offered);
            }
            left -= taken;
        }
        for flow in self.flows.iter_mut().filter(|f| f.is_in(swap.region, ring)) {
            flow.give(ring, flow.lacks(lacks, ring) * swap.swapped / swap.wanted);
        }
    }
}

impl Flow<'_> {
    fn is_in(&self, region: &RegionName, ring: usize) -> bool {
        self.order().get(ring) == Some(&region)
    }

    /// Returns the rate of requests that are more important than `priority`, in requests per
    /// second. Covers one group of points of presence.
    fn begin(&self, priority: Priority) -> f64 {
        self.mix.position(priority, 0.0) * self.demand
    }

    /// Returns the rate of requests that are at least as important as `priority`, in requests per
    /// second. Covers one group of points of presence.
    fn end(&self, priority: Priority) -> f64 {
        self.mix.position(priority, 1.0) * self.demand
    }

    /// Returns how much less important traffic this group of points of presence sends to `region`,
    /// in requests per second. The group's most important `first` requests per second are not
    /// counted.
    fn behind(&self, first: f64, region: &RegionName) -> f64 {
        let mut reach = 0.0;
        for (name, outlet) in self.order().iter().zip(&self.outlets) {
            reach += outlet.load;
            if *name == region {
                return (reach - first).clamp(0.0, outlet.load.max(0.0));
            }
        }
        0.0
    }

    /// Returns how much unserved important traffic could move to one region, in requests per
    /// second. Only requests of `priority` or higher count. `ring` is the region's index in the
    /// order of preference.
    fn lacks(&self, priority: Priority, ring: usize) -> f64 {
        let lacks = self.end(priority) - (self.demand - self.left);
        // Treat a tiny amount of unserved traffic as zero, because it can only be a floating-point
        // rounding error.
        if lacks > NOTHING * self.demand {
            lacks.min(self.want(ring, false))
        } else {
            0.0
        }
    }

    fn take(&mut self, region: &RegionName, load: f64) {
        if let Some(ring) = self.order().iter().position(|name| *name == region) {
            self.give(ring, -load);
        }
    }
}
