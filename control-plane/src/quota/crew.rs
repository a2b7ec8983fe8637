//! The agents that share quotas, as one replica knows them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use breaker_core::{AgentId, Timestamp};
use fleet_config::Kind;

use crate::{agents::Session, plane::Plane};

/// The agents, as of one pass.
#[derive(Default)]
pub(super) struct Crew {
    pub(super) now: Timestamp,
    /// Those of this replica.
    pub(super) own: BTreeMap<AgentId, Arc<Session>>,
    /// Those of all replicas.
    pub(super) known: u32,
    /// Other replicas live.
    pub(super) accompanied: bool,
    /// This replica cannot learn what their agents use.
    pub(super) is_apart: bool,
}

impl Crew {
    pub(super) fn of(plane: &Plane) -> Self {
        let now = plane.clock.now();
        let peers = plane.peers.agents().into_iter();
        let elsewhere = peers.filter(|(replica, agent)| {
            *replica != plane.name && Kind::of(&agent.version).can().reads_fleet_file
        });
        let elsewhere: BTreeSet<_> = elsewhere.map(|(_, agent)| agent.agent).collect();
        let own = plane
            .agents
            .may_send(now)
            .into_iter()
            .filter(|s| s.kind.can().reads_fleet_file);
        // An agent that was lost here and came back elsewhere is granted there.
        let own = own.filter(|s| !s.is_gone() || !elsewhere.contains(&s.who.agent));
        let own: BTreeMap<_, _> = own.map(|s| (s.who.agent.clone(), s)).collect();
        let others = elsewhere.iter().filter(|agent| !own.contains_key(*agent));
        let known = own.len() + others.count();
        let replicas = plane.peers.replicas();
        Self {
            now,
            known: u32::try_from(known).unwrap_or(u32::MAX),
            accompanied: replicas.iter().any(|(replica, _)| *replica != plane.name),
            is_apart: plane.usage.is_apart(),
            own,
        }
    }

    /// The equal parts of a rate that this replica's agents have together.
    pub(super) fn equal_parts(&self, rate: f64) -> f64 {
        rate * self.own.len() as f64 / f64::from(self.known.max(1))
    }
}
