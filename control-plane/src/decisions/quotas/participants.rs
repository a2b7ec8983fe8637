//! Determines which agents share the quotas, from this replica's point of view.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use fleet_config::Kind;
use fleet_rules::{AgentId, Timestamp};

use crate::{decisions::DecisionContext, state::sessions::Session};

/// The agents among which the quotas are divided, as seen in one pass of the loop that grants them
/// their shares.
#[derive(Default)]
pub(super) struct Participants {
    pub(super) now: Timestamp,
    /// The agents to which this replica grants quota leases (time-limited shares of a quota's
    /// rate).
    pub(super) own: BTreeMap<AgentId, Arc<Session>>,
    /// The number of agents across all replicas.
    pub(super) known: u32,
    /// Whether any other replica is alive.
    pub(super) accompanied: bool,
    /// Whether this replica is cut off from the other replicas, and so cannot learn how much of
    /// each quota their agents use.
    pub(super) is_partitioned: bool,
}

impl Participants {
    pub(super) fn of(ctx: &DecisionContext) -> Self {
        let now = ctx.clock.now();
        let peers = ctx.peers.last_known_agents().into_iter();
        let elsewhere = peers.filter(|(replica, agent)| {
            *replica != ctx.name && Kind::of(&agent.version).can().reads_fleet_file
        });
        let elsewhere: BTreeSet<_> = elsewhere.map(|(_, agent)| agent.agent).collect();
        let own = ctx
            .sessions
            .may_send(now)
            .into_iter()
            .filter(|s| s.kind.can().reads_fleet_file);
        // Skip an agent that disconnected from this replica and reconnected to another, because the
        // other replica now grants the agent its quota shares.
        let own = own.filter(|s| !s.is_gone() || !elsewhere.contains(&s.who.agent));
        let own: BTreeMap<_, _> = own.map(|s| (s.who.agent.clone(), s)).collect();
        let others = elsewhere.iter().filter(|agent| !own.contains_key(*agent));
        let known = own.len() + others.count();
        Self {
            now,
            known: u32::try_from(known).unwrap_or(u32::MAX),
            accompanied: ctx.peers.has_others(&ctx.name),
            is_partitioned: ctx.shared_resources.is_partitioned(),
            own,
        }
    }

    /// Returns the combined share of `rate` that this replica's agents get if it is divided equally
    /// among all agents.
    pub(super) fn equal_parts(&self, rate: f64) -> f64 {
        rate * self.own.len() as f64 / f64::from(self.known.max(1))
    }
}
