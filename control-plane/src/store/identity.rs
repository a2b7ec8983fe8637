//! The store's identity: a random name of its fleet, made once, since decisions of one fleet
//! mean nothing in another. An emptied store whose identity no replica knows takes that of the
//! agents that reconnect.

use std::collections::BTreeMap;

use super::ReplicaId;

/// A replica's question for the identity, with its own knowledge.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Identify {
    /// The identity as this replica knows it, for a store that lost it.
    pub known: Option<String>,
    /// How many agents came back to this replica, by the fleet that they name; empty
    /// for those that name none.
    pub votes: BTreeMap<String, u32>,
    /// Agents had time to connect: decide now by the votes of all replicas. This is the identity
    /// if most agents name none; random.
    pub fresh: Option<String>,
}

/// The identity of a store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// Random; without spaces.
    pub fleet: String,
    /// It was made when most agents named none.
    pub made: bool,
}

impl Identify {
    /// Without a store that keeps it.
    pub(super) fn alone(self) -> Option<Identity> {
        let known = self.known.map(|fleet| Identity { fleet, made: false });
        let decide = |fresh| elect(&self.votes, fresh);
        known.or_else(|| self.fresh.map(decide))
    }
}

/// The identity of a store in this process.
#[derive(Debug, Default)]
pub(super) struct IdentityVotes {
    decided: Option<Identity>,
    /// Votes of each replica's agents, until it is decided.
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

/// The fleet that most agents name. Of several the one that has a name, then the
/// first: all replicas must elect the same.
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
