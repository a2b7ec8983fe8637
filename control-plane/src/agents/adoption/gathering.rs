//! Collects agents' decisions for a store that has no fleet identity, because it is new or has lost
//! its data. A single agent may be wrong or belong to another fleet, so all agents that connect in
//! the first moments are considered together.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError},
};

use breaker_core::{AgentId, BackendName, Steering, ids::ServiceName};
use rampmeter_api::convert::decision::Decision;
use tokio::time::Instant;

use super::HELD_KEPT;
use crate::store::plausible;

/// The maximum number of fleet identities that are tracked. This allows for the right fleet and a
/// few misdirected agents.
const FLEETS_KEPT: usize = 16;

/// The minimum number of agents that must report the same override or drain for it to be restored.
/// If fewer agents than this reported any decisions, all of them must report it.
const CONFIRMED_BY: usize = 2;

/// The decisions that one agent brought when it connected.
#[derive(Debug, Default)]
pub struct Brought {
    /// The identity of the fleet that the decisions belong to, or empty if the agent does not know
    /// it.
    pub fleet: String,
    /// The agent's decisions about backends.
    pub backends: Vec<Decision>,
    /// The agent's decisions about services.
    pub services: Vec<(ServiceName, Steering)>,
}

/// The decisions that agents brought while the fleet's identity was unknown, grouped by fleet.
#[derive(Debug, Default)]
pub struct Gathering(Mutex<Came>);

#[derive(Debug, Default)]
struct Came {
    first: Option<Instant>,
    /// The agents that have connected, each with the fleet identity that it sent.
    agents: BTreeMap<AgentId, String>,
    fleets: BTreeMap<String, OfFleet>,
}

/// One fleet's newest decision for each backend and service, and the agents that hold each override
/// or drain.
#[derive(Debug, Default)]
struct OfFleet {
    backends: BTreeMap<BackendName, Decision>,
    services: BTreeMap<ServiceName, Steering>,
    /// Up to [`CONFIRMED_BY`] of the agents that brought any decisions.
    holders: BTreeSet<AgentId>,
    orders: BTreeMap<String, BTreeSet<AgentId>>,
}

impl Gathering {
    /// Adds the decisions that a connecting agent brought.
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

    /// Returns when the first agent connected.
    pub fn first(&self) -> Option<Instant> {
        self.lock().first
    }

    /// Returns the number of connected agents for each fleet identity. Agents with neither an
    /// identity nor decisions are not counted.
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

    /// Removes and returns the decisions collected for `fleet`, together with the number of agents
    /// that belong to other fleets. If several agents sent decisions, an override or drain that
    /// only one of them holds is left out. The other fleets' decisions are discarded.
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
                "only one of the reconnected agents holds an override or drain, so it is \
                 restored only if a backup contains it; otherwise, set it again if it is still \
                 needed"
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
    /// Makes room to track `fleet`. If the limit on tracked fleets has been reached, the fleet with
    /// the fewest agents is dropped.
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

/// Returns a key for comparing overrides between agents. The key omits the expiry, which differs
/// because agents send it as the time remaining.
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
