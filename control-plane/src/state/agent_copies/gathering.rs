//! Collects the decisions that agents send while the store does not know which fleet it belongs to,
//! because it is new or has lost its data. A single agent may be wrong or belong to another fleet,
//! so the decisions of all agents that connect in the first moments are compared before any are
//! restored.

use std::collections::{BTreeMap, BTreeSet};

use fleet_rules::{AgentId, BackendName, Steering, ids::ServiceName};
use parking_lot::Mutex;
use rampmeter_api::convert::decision::Decision;
use tokio::time::Instant;

use super::HELD_KEPT;
use crate::store::plausible;

/// The maximum number of different fleets whose decisions are collected from connecting agents.
/// This leaves room for this control plane's own fleet, and for a few agents of other fleets that
/// connect by mistake.
const FLEETS_KEPT: usize = 16;

/// How many agents must report the same operator override or drain before it is restored to a store
/// that has lost its data. If fewer agents than this sent any decisions, all of those agents must
/// report the override or drain.
const CONFIRMED_BY: usize = 2;

/// The decisions that one agent sent when it connected. They are used to restore the store if it
/// has lost its data.
#[derive(Debug, Default)]
pub(crate) struct AgentDecisions {
    /// The identity of the fleet that the decisions belong to, or empty if the agent does not know
    /// it.
    pub fleet: String,
    /// The agent's decisions about backends.
    pub backends: Vec<Decision>,
    /// The agent's decisions about services.
    pub services: Vec<(ServiceName, Steering)>,
}

/// The decisions that agents sent before this replica knew the ID of its own fleet, grouped by the
/// fleet ID that each agent reported.
#[derive(Debug, Default)]
pub(crate) struct Gathering(Mutex<Arrivals>);

#[derive(Debug, Default)]
struct Arrivals {
    first: Option<Instant>,
    /// The agents that have connected, each with the fleet identity that it sent.
    agents: BTreeMap<AgentId, String>,
    fleets: BTreeMap<String, FleetDecisions>,
}

/// What the connecting agents of one fleet have sent: the newest decision for each backend and
/// service, and which agents reported each operator override or drain.
#[derive(Debug, Default)]
struct FleetDecisions {
    backends: BTreeMap<BackendName, Decision>,
    services: BTreeMap<ServiceName, Steering>,
    /// The agents that sent any decisions, up to [`CONFIRMED_BY`] of them. The size of this set is
    /// the number of agents that must report an override or drain for it to be restored.
    holders: BTreeSet<AgentId>,
    orders: BTreeMap<String, BTreeSet<AgentId>>,
}

impl Gathering {
    /// Collects the decisions that an agent sent when it connected, under the fleet ID that the
    /// agent reported.
    pub(crate) fn add(&self, agent: &AgentId, brought: AgentDecisions) {
        let mut came = self.0.lock();
        came.first.get_or_insert_with(Instant::now);
        if came.agents.len() >= HELD_KEPT && !came.agents.contains_key(agent) {
            return;
        }
        let AgentDecisions {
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

    /// Returns when the first agent connected and the collection of decisions began, or `None` if
    /// no agent has connected yet.
    pub(crate) fn first(&self) -> Option<Instant> {
        self.0.lock().first
    }

    /// Returns how many agents reported each fleet ID. These counts are the votes for choosing the
    /// ID of a store that has none. Agents that sent neither an ID nor any decisions are not
    /// counted.
    pub(crate) fn votes(&self) -> BTreeMap<String, u32> {
        let came = self.0.lock();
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
    pub(crate) fn take(&self, fleet: &str) -> (AgentDecisions, usize) {
        let mut came = std::mem::take(&mut *self.0.lock());
        let Some(mut of_fleet) = came.fleets.remove(fleet) else {
            return (AgentDecisions::default(), came.agents.len());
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
        let brought = AgentDecisions {
            fleet: fleet.to_owned(),
            backends: of_fleet.backends.into_values().collect(),
            services: of_fleet.services.into_iter().collect(),
        };
        (brought, others)
    }
}

impl Arrivals {
    /// Makes room for collecting the decisions of `fleet`. If the maximum number of fleets is
    /// already tracked, discards the decisions of the fleet with the fewest agents.
    fn make_room(&mut self, fleet: &str) {
        if self.fleets.len() < FLEETS_KEPT || self.fleets.contains_key(fleet) {
            return;
        }
        let named = |fleet: &String| self.agents.values().filter(|of| *of == fleet).count();
        let least = self.fleets.keys().min_by_key(|fleet| named(fleet)).cloned();
        least.map(|least| self.fleets.remove(&least));
    }
}

impl FleetDecisions {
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

/// Returns a key for recognising the same operator override in different agents' decisions, or
/// `None` if `decision` has no override. The key omits the expiry time, which varies between agents
/// because they send it as the time remaining.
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
