//! Models network latency from POPs to regions and to the control plane, and computes when packets
//! arrive.

use fastrand::Rng;

use super::{Scenario, trouble::Fault};

/// Round-trip times in milliseconds from Virginia, Frankfurt, Tokyo and Perth (rows) to regions in
/// America, Europe and Asia (columns).
const CONTINENTS: [[f64; 3]; 4] = [
    [2.0, 85.0, 220.0],
    [90.0, 10.0, 160.0],
    [180.0, 230.0, 70.0],
    [300.0, 260.0, 50.0],
];

/// The geographic arrangement of POPs and regions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Layout {
    /// Each POP is next to its first region and to the control plane. The round trip to other
    /// regions is `far` seconds.
    Home,
    /// POPs are at four sites on four continents, and the control plane is in the first region.
    Continents,
    /// POPs, regions and the control plane are at random points on a circle. The round trip between
    /// opposite points is `far` seconds.
    Globe,
}

/// The round-trip times in seconds from each POP to the regions and to the control plane.
#[derive(Debug)]
pub(crate) struct Map(Vec<Pop>);

#[derive(Debug)]
struct Pop {
    to_regions: Vec<f64>,
    to_plane: f64,
    order: Vec<usize>,
}

impl Map {
    pub(crate) fn of(scenario: &Scenario) -> Self {
        let mut rng = Rng::with_seed(scenario.seed ^ u64::from_be_bytes(*b"     map"));
        let regions: [f64; 3] = std::array::from_fn(|_| rng.f64());
        let plane = rng.f64();
        let pop = |pop: usize| {
            let here = rng.f64();
            let around = |there: f64| {
                let apart = (here - there).abs();
                2.0 * apart.min(1.0 - apart) * scenario.far
            };
            let site = CONTINENTS[pop % CONTINENTS.len()].map(|ms| ms / 1e3);
            let home = if scenario.active {
                pop % scenario.regions
            } else {
                0
            };
            let away = |region| if region == home { 0.0 } else { scenario.far };
            let (to_regions, to_plane) = match scenario.layout {
                Layout::Home => (std::array::from_fn(away), 0.0),
                Layout::Continents => (site, site[0]),
                Layout::Globe => (regions.map(around), around(plane)),
            };
            let mut order: Vec<_> = (0..scenario.regions).collect();
            if scenario.active {
                order.sort_by(|a, b| {
                    let nearer = to_regions[*a].total_cmp(&to_regions[*b]);
                    nearer.then((*a != home).cmp(&(*b != home)))
                });
            }
            Pop {
                to_regions: to_regions.to_vec(),
                to_plane: to_plane + scenario.control,
                order,
            }
        };
        Self((0..scenario.pops).map(pop).collect())
    }

    /// Returns the regions in the POP's order of preference.
    pub(crate) fn order(&self, pop: usize) -> &[usize] {
        &self.0[pop].order
    }

    /// Returns when a packet sent between a POP and a region arrives. A lost packet is
    /// retransmitted until it arrives, so the result may be infinite.
    pub(crate) fn arrival(&self, scenario: &Scenario, pop: usize, region: usize, sent: f64) -> f64 {
        let mut leaves = sent;
        let mut round_trip = self.0[pop].to_regions[region];
        for (trouble, age) in scenario.troubles_in(region, sent) {
            match trouble.fault {
                Fault::Route { extra } if pop == 0 => round_trip += extra,
                Fault::BlackHole => leaves = leaves.max(sent - age + trouble.lasts),
                _ => {}
            }
        }
        leaves + round_trip / 2.0
    }

    /// Returns when a connection from a POP to a region, started at `now`, is established.
    pub(crate) fn connected(
        &self,
        scenario: &Scenario,
        pop: usize,
        region: usize,
        now: f64,
    ) -> f64 {
        let there = self.arrival(scenario, pop, region, now);
        self.arrival(scenario, pop, region, there)
    }

    /// Returns when a packet sent between a POP and the control plane arrives.
    pub(crate) fn arrival_at_plane(&self, scenario: &Scenario, pop: usize, sent: f64) -> f64 {
        plane_is_back(scenario, sent) + self.0[pop].to_plane / 2.0
    }
}

/// Returns the round-trip time between a POP and a replica, beyond that to the control plane. Each replica
/// has its own site, and the POPs take turns among the sites.
pub(crate) fn to_replica(scenario: &Scenario, pop: usize, replica: usize) -> f64 {
    f64::from(pop % scenario.replicas != replica) * scenario.apart
}

/// Returns the round-trip time between a replica and the store, which is at the last replica's site.
pub(crate) fn to_store(scenario: &Scenario, replica: usize) -> f64 {
    f64::from(replica + 1 < scenario.replicas) * scenario.apart
}

/// Returns the earliest time from `now` at which the control plane is reachable.
pub(crate) fn plane_is_back(scenario: &Scenario, now: f64) -> f64 {
    if !scenario.plane {
        return f64::INFINITY;
    }
    let away = scenario.troubles_at(now);
    let away = away.filter(|(trouble, _)| trouble.fault == Fault::PlaneUnreachable);
    away.fold(now, |back, (trouble, age)| {
        back.max(now - age + trouble.lasts)
    })
}
