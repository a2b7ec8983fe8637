//! Collects decisions of agents for a store without an identity: a new one, or one that lost
//! its data. A single agent may belong to another fleet or be wrong, so all that connect in the
//! first moments are considered together.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError},
};

use breaker_core::{AgentId, BackendName, Steering, ids::ServiceName};
use rampmeter_api::convert::decision::Decision;
use tokio::time::Instant;

use super::HELD_KEPT;
use crate::store::plausible;

/// Fleets that agents may come from: the right one, and some mistakes.
const FLEETS_KEPT: usize = 16;

/// Overrides and drains are restored if this many agents hold them, or all that hold anything.
const CONFIRMED_BY: usize = 2;

/// What one agent holds.
#[derive(Debug, Default)]
pub struct Brought {
    /// The fleet whose decisions it holds; empty if it does not know.
    pub fleet: String,
    /// Its decisions about backends.
    pub backends: Vec<Decision>,
    /// Its decisions about services.
    pub services: Vec<(ServiceName, Steering)>,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Gathering(Mutex<Came>);

#[derive(Debug, Default)]
struct Came {
    first: Option<Instant>,
    /// Agents that connected, with the fleet that each names.
    agents: BTreeMap<AgentId, String>,
    fleets: BTreeMap<String, OfFleet>,
}

/// The newest decision of each backend and service, and the agents that hold each override or
/// drain.
#[derive(Debug, Default)]
struct OfFleet {
    backends: BTreeMap<BackendName, Decision>,
    services: BTreeMap<ServiceName, Steering>,
    /// Agents that brought any; no more than [`CONFIRMED_BY`].
    holders: BTreeSet<AgentId>,
    orders: BTreeMap<String, BTreeSet<AgentId>>,
}

impl Gathering {
    /// Adds what a connecting agent holds.
    pub fn add(&self, agent: &AgentId, brought: Brought) {
        let mut came = self.lock();
        came.first.get_or_insert_with(Instant::now);
        if came.agents.len() >= HELD_KEPT && !came.agents.contains_key(agent) {
            return;
        }
        let Brought {
            fleet,
            backends,
            services,
        } = brought;
        came.agents.insert(agent.clone(), fleet.clone());
        came.make_room(&fleet);
        let of_fleet = came.fleets.entry(fleet).or_default();
        let holds = !(backends.is_empty() && services.is_empty());
        if holds && of_fleet.holders.len() < CONFIRMED_BY {
            of_fleet.holders.insert(agent.clone());
        }
        for decision in backends.into_iter().filter(|d| plausible(d.version)) {
            of_fleet.back(order_of(&decision), agent);
            let name = decision.backend.clone();
            keep_newer(&mut of_fleet.backends, name, decision, |d| d.version);
        }
        for (name, steering) in services.into_iter().filter(|(_, s)| plausible(s.version)) {
            for (region, drain) in &steering.drains {
                let order = format!("{name} {region} {} {}", drain.actor, drain.reason);
                of_fleet.back(Some(order), agent);
            }
            keep_newer(&mut of_fleet.services, name, steering, |s| s.version);
        }
    }

    /// When the first agent connected.
    pub fn first(&self) -> Option<Instant> {
        self.lock().first
    }

    /// How many agents connected, by the fleet that they name. Those that hold nothing and
    /// name none are not counted.
    pub fn votes(&self) -> BTreeMap<String, u32> {
        let came = self.lock();
        let mut votes = BTreeMap::new();
        for fleet in came.agents.values() {
            let held = came.fleets.get(fleet);
            let knows = held.is_some_and(|h| !h.backends.is_empty() || !h.services.is_empty());
            if knows || !fleet.is_empty() {
                *votes.entry(fleet.clone()).or_default() += 1;
            }
        }
        votes
    }

    /// Takes what agents of `fleet` hold, without overrides and drains that only one of several
    /// holds; and the number of other agents. The rest is forgotten.
    pub fn take(&self, fleet: &str) -> (Brought, usize) {
        let mut came = std::mem::take(&mut *self.lock());
        let Some(mut of_fleet) = came.fleets.remove(fleet) else {
            return (Brought::default(), came.agents.len());
        };
        let enough = of_fleet.holders.len();
        let orders = std::mem::take(&mut of_fleet.orders);
        let confirmed = |order: &str| orders.get(order).is_some_and(|by| by.len() >= enough);
        let left_out: Vec<_> = orders.keys().filter(|order| !confirmed(order)).collect();
        if let Some(first) = left_out.first() {
            tracing::warn!(
                count = left_out.len(), %first,
                "only one of the agents that came back holds what an operator set: it is not taken \
                 over unless a backup has it; else set it again if it is wanted"
            );
        }
        for decision in of_fleet.backends.values_mut() {
            if order_of(decision).is_some_and(|order| !confirmed(&order)) {
                decision.over = None;
            }
        }
        for (name, steering) in &mut of_fleet.services {
            steering.drains.retain(|region, drain| {
                confirmed(&format!("{name} {region} {} {}", drain.actor, drain.reason))
            });
        }
        let others = came.agents.values().filter(|of| *of != fleet).count();
        let brought = Brought {
            fleet: fleet.to_owned(),
            backends: of_fleet.backends.into_values().collect(),
            services: of_fleet.services.into_iter().collect(),
        };
        (brought, others)
    }

    fn lock(&self) -> MutexGuard<'_, Came> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Came {
    /// Drops the fleet with the fewest agents to make room.
    fn make_room(&mut self, fleet: &str) {
        if self.fleets.len() < FLEETS_KEPT || self.fleets.contains_key(fleet) {
            return;
        }
        let named = |fleet: &String| self.agents.values().filter(|of| *of == fleet).count();
        let least = self.fleets.keys().min_by_key(|fleet| named(fleet)).cloned();
        least.map(|least| self.fleets.remove(&least));
    }
}

impl OfFleet {
    fn back(&mut self, order: Option<String>, agent: &AgentId) {
        let Some(order) = order else { return };
        if self.orders.len() < HELD_KEPT || self.orders.contains_key(&order) {
            let by = self.orders.entry(order).or_default();
            if by.len() < CONFIRMED_BY {
                by.insert(agent.clone());
            }
        }
    }
}

/// An override for comparison, without its expiry, which agents send as the time left.
fn order_of(decision: &Decision) -> Option<String> {
    let over = decision.over.as_ref()?;
    let name = &decision.backend;
    Some(format!(
        "{name} {:?} {} {}",
        over.mode, over.actor, over.reason
    ))
}

fn keep_newer<N: Ord, D, V: Ord>(
    held: &mut BTreeMap<N, D>,
    name: N,
    new: D,
    version: impl Fn(&D) -> V,
) {
    let newer = match held.get(&name) {
        Some(known) => version(known) < version(&new),
        None => held.len() < HELD_KEPT,
    };
    if newer {
        held.insert(name, new);
    }
}

#[cfg(test)]
mod tests;
