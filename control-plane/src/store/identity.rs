//! The fleet identity: a random name that is generated once and kept in the store. It prevents the
//! decisions of one fleet from being adopted by another. If the store loses its data and no replica
//! knows the identity, the one reported by the majority of reconnecting agents is used.

use std::collections::BTreeMap;

use super::ReplicaId;

/// A replica's request for the fleet identity, including what the replica already knows about it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Identify {
    /// The fleet identity that this replica knows, which is restored if the store has lost it.
    pub known: Option<String>,
    /// The number of this replica's agents that report each fleet identity. Agents that report no
    /// identity are counted under the empty string.
    pub votes: BTreeMap<String, u32>,
    /// A new random fleet identity, to be used if most agents report no identity. Setting this
    /// field also tells the store that agents have had time to connect, so the store should now
    /// choose the identity from the `votes` of all replicas.
    pub fresh: Option<String>,
}

/// The identity of the fleet that a store belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The fleet's random name, which contains no spaces. Only agents and replicas may learn it, because
    /// agents derive the key of the hash in `baggage` from it.
    pub fleet: String,
    /// Whether the fleet identity was newly generated, because most agents reported no existing
    /// identity.
    pub made: bool,
}

impl Identify {
    /// Decides the fleet identity from this request alone, without consulting a store. Uses the
    /// identity that the replica already knows, or else the agents' votes. Returns `None` if it is
    /// too early to decide.
    pub(super) fn alone(self) -> Option<Identity> {
        let known = self.known.map(|fleet| Identity { fleet, made: false });
        let decide = |fresh| elect(&self.votes, fresh);
        known.or_else(|| self.fresh.map(decide))
    }
}

/// The in-memory store's state for deciding the fleet identity.
#[derive(Debug, Clone, Default)]
pub(super) struct IdentityVotes {
    decided: Option<Identity>,
    /// For each replica, how many of its agents report each fleet identity. These votes are
    /// collected until the identity is decided.
    votes: BTreeMap<ReplicaId, BTreeMap<String, u32>>,
}

impl IdentityVotes {
    pub(super) fn ask(&mut self, replica: &ReplicaId, ask: Identify) -> Option<Identity> {
        if self.decided.is_none() {
            self.votes.insert(replica.clone(), ask.votes);
            let mut votes = BTreeMap::new();
            for (fleet, agents) in self.votes.values().flatten() {
                *votes.entry(fleet.clone()).or_default() += agents;
            }
            self.decided = Identify { votes, ..ask }.alone();
        }
        self.decided.clone()
    }
}

/// Returns the fleet identity that the most agents report. If an even larger number of agents
/// report no identity, returns the new identity `fresh` instead.
///
/// Ties are broken by fixed rules, so that all replicas reach the same result: an existing identity
/// beats `fresh`, and among existing identities the name that sorts first wins.
pub(super) fn elect(votes: &BTreeMap<String, u32>, fresh: String) -> Identity {
    let named = votes.iter().filter(|(fleet, _)| !fleet.is_empty());
    let most = named.rev().max_by_key(|(_, agents)| **agents);
    let unnamed = votes.get("").copied().unwrap_or_default();
    match most {
        Some((fleet, agents)) if *agents >= unnamed => Identity {
            fleet: fleet.clone(),
            made: false,
        },
        _ => Identity {
            fleet: fresh,
            made: true,
        },
    }
}
