//! Divides a limit among priorities and agents.

use super::{Demand, Memory, Meter, demand::RANKS};

/// A limit in force.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
#[non_exhaustive]
pub struct Limit {
    /// Its places, and what they follow from.
    pub memory: Memory,
    /// What it is divided by.
    pub demand: Demand,
    /// Of the latest requests, without their wait at agents.
    pub latency: f64,
    /// The share of the demand that is served, once callers are refused or give up; else 1.
    pub share: f64,
    /// Requests a second beyond the limit, while the backend answers nobody.
    pub(super) probes: f64,
    /// The share of the places that is kept for quick requests.
    pub(super) reserve: f64,
    /// The rate that it serves in a lasting overload; else infinite.
    pub(super) capacity: f64,
}

/// One agent's part of a [`Limit`]. Lists are by priority.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
#[non_exhaustive]
pub struct Grant {
    /// Its mean requests in flight.
    pub places: f64,
    /// The share of them that is kept for quick requests.
    pub reserve: f64,
    /// With less than one place: the share of its requests that it may send, one at a time.
    pub chance: [f64; 4],
    /// The share of requests that are served if they wait. It is less than 1 only in a lasting overload.
    pub served: [f64; 4],
    /// Requests a second beyond its places.
    pub probes: f64,
    /// See [`Limit::latency`].
    pub latency: f64,
    /// See [`Memory::base`].
    pub base: f64,
}

impl Limit {
    /// The part of the agent with this meter.
    pub fn grant(&self, meter: &Meter) -> Grant {
        let (places, all, own) = (self.memory.places, &self.demand, &meter.demand);
        let needed = fill(places, &all.need)
            .into_iter()
            .zip(own.need)
            .map(|(share, need)| share * need);
        // Few agents have a burst at the same time.
        let spare = (places - all.need.iter().sum::<f64>()).max(0.0) / all.agents.max(1.0).sqrt();
        // The rate that fills the places within one latency, or a second.
        let within = self.latency.max(1.0);
        let rate = all.answered + (places - all.in_flight) / within;
        let by_priority =
            |shares: [f64; RANKS]| std::array::from_fn(|priority| shares[meter.rank(priority)]);
        Grant {
            places: needed.sum::<f64>() + spare,
            reserve: self.reserve,
            chance: by_priority(fill(rate, &all.wanted)),
            served: by_priority(fill(self.capacity, &all.wanted)),
            probes: self.probes / all.agents.max(1.0),
            latency: self.latency,
            base: self.memory.base,
        }
    }

    /// The share of each priority's requests that is refused.
    pub fn refused(&self) -> [f64; 4] {
        let (wanted, served) = (self.demand.wanted, fill(self.capacity, &self.demand.wanted));
        std::array::from_fn(|priority| {
            let ranks = [2 * priority, 2 * priority + 1];
            let refused: f64 = ranks
                .iter()
                .map(|&rank| wanted[rank] * (1.0 - served[rank]))
                .sum();
            refused / (wanted[ranks[0]] + wanted[ranks[1]]).max(0.1)
        })
    }
}

/// The share of each rank that fits into `room`.
fn fill(mut room: f64, ranks: &[f64; RANKS]) -> [f64; RANKS] {
    ranks.map(|wanted| {
        let share = (room / wanted.max(f64::MIN_POSITIVE)).clamp(0.0, 1.0);
        room -= wanted;
        share
    })
}
