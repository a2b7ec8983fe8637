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
    /// The number of this replica's agents that report each fleet identity. Agents that report none
    /// are counted under the empty string.
    pub votes: BTreeMap<String, u32>,
    /// A new random fleet identity, to be used if most agents report none. Setting this field also
    /// tells the store that agents have had time to connect, so it should now choose the identity
    /// from the votes of all replicas.
    pub fresh: Option<String>,
}

/// The identity of the fleet that a store belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The fleet's random name, which contains no spaces.
    pub fleet: String,
    /// Whether the identity was newly generated because most agents reported none.
    pub made: bool,
}

impl Identify {
    /// Decides the identity from this request alone, without consulting a store.
    pub(super) fn alone(self) -> Option<Identity> {
        let known = self.known.map(|fleet| Identity { fleet, made: false });
        let decide = |fresh| elect(&self.votes, fresh);
        known.or_else(|| self.fresh.map(decide))
    }
}

/// The in-memory store's state for deciding the fleet identity.
#[derive(Debug, Default)]
pub(super) struct IdentityVotes {
    decided: Option<Identity>,
    /// The votes of each replica's agents, collected until the identity is decided.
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

/// Returns the fleet identity that the most agents report. Returns the new identity `fresh` instead
/// if even more agents report none. In a tie, an existing identity beats `fresh`, and among
/// existing ones the name that sorts first wins, so that all replicas reach the same result.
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
