//! Connection checks: which agents test whether an endpoint accepts connections, and what their
//! results mean.
//!
//! These checks are on by default, so they must never harm a service that works. One successful
//! connection therefore outweighs all failures, and a failure needs a second opinion wherever the
//! fleet could give one. A successful connection only withdraws the verdict "unreachable". It never
//! closes a breaker or ends an ejection, because the endpoint's requests may still fail.

use std::collections::BTreeSet;

use crate::{
    ids::{AgentId, PopId},
    probing::heaviest,
    shed::{finish, fnv1a},
};

/// The maximum number of agents that check one endpoint, whatever the size of the fleet.
pub const CHECKERS: usize = 3;

/// The number of agents in a POP that share one region's checks. The limit keeps the cost of
/// choosing an endpoint's checkers independent of the size of the fleet.
const SHORTLIST: usize = 16;

/// The number of agents, and of POPs, at which an endpoint must fail to count as unreachable.
const QUORUM: usize = 2;

/// A POP that may send requests to a region.
#[derive(Debug, Clone, Copy)]
pub struct Caller<'a> {
    pop: &'a PopId,
    preference: usize,
    agents: usize,
    able: Option<&'a BTreeSet<AgentId>>,
}

impl<'a> Caller<'a> {
    /// Describes a POP that has the region at the index `preference` of its region order. `agents`
    /// counts its agents of all kinds and versions, of which those in `able` can run checks.
    pub fn new(
        pop: &'a PopId,
        preference: usize,
        agents: usize,
        able: Option<&'a BTreeSet<AgentId>>,
    ) -> Self {
        Self {
            pop,
            preference,
            agents: agents.max(able.map_or(0, BTreeSet::len)),
            able,
        }
    }
}

/// The agents that check the endpoints of one region.
#[derive(Debug, Clone)]
pub struct Checkers<'a> {
    /// The candidates in each chosen POP, with the hashes of their names.
    pops: Vec<Vec<(u64, &'a AgentId)>>,
    /// The failures that make one of the region's endpoints unreachable.
    pub quorum: Quorum,
}

impl<'a> Checkers<'a> {
    /// Chooses agents in up to [`CHECKERS`] POPs. The POPs that prefer the region most come first,
    /// because they are the most likely to have a working path to it. The last POP is one that prefers
    /// it least, whose path only a failover would otherwise test.
    pub fn choose(region: &str, mut callers: Vec<Caller<'a>>) -> Self {
        callers.retain(|caller| caller.agents > 0);
        let agents: usize = callers.iter().map(|caller| caller.agents).sum();
        let quorum = Quorum {
            pops: callers.len().clamp(1, QUORUM),
            agents: agents.clamp(1, QUORUM),
        };
        let key = finish(fnv1a(region.as_bytes()));
        callers.sort_by_key(|caller| {
            let shuffled = finish(key ^ fnv1a(caller.pop.as_str().as_bytes()));
            (caller.preference, shuffled)
        });
        let hash = |agent: &'a AgentId| (fnv1a(agent.as_str().as_bytes()), agent);
        let mut able = Vec::from_iter(callers.iter().filter_map(|caller| caller.able));
        if able.len() > CHECKERS {
            able.drain(CHECKERS - 1..able.len() - 1);
        }
        let pops = able.into_iter().map(|agents| {
            let all = Vec::from_iter(agents.iter().map(hash));
            heaviest(key, &all, SHORTLIST).map(hash).collect()
        });
        Self {
            pops: pops.collect(),
            quorum,
        }
    }

    /// Returns the agents that run the check with this ID. Every replica gets the same result.
    pub fn of(&self, check: u64) -> Vec<&'a AgentId> {
        let each = CHECKERS / self.pops.len().max(1);
        let pops = self.pops.iter();
        pops.flat_map(|pop| heaviest(check, pop, each)).collect()
    }
}

/// The numbers of POPs and agents at which an endpoint must fail. One is enough only if no other
/// uses the endpoint's region.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quorum {
    pops: usize,
    agents: usize,
}

/// Whether an endpoint or a backend accepts connections.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Reachability {
    /// Too few agents have a result.
    #[default]
    Unknown,
    /// Some agent can connect.
    Reachable,
    /// No agent can connect, and enough have tried.
    Unreachable,
}

impl Reachability {
    /// Returns a backend's reachability from that of its endpoints.
    pub fn of_backend(endpoints: impl IntoIterator<Item = Self>) -> Self {
        let both = |one, other| match (one, other) {
            (Self::Reachable, _) | (_, Self::Reachable) => Self::Reachable,
            (Self::Unreachable, Self::Unreachable) => Self::Unreachable,
            _ => Self::Unknown,
        };
        endpoints.into_iter().reduce(both).unwrap_or_default()
    }
}

/// The current results of one check at all agents.
#[derive(Debug, Clone, Default)]
pub struct Results<'a> {
    has_passed: bool,
    failed_agents: usize,
    /// The POPs in which an agent cannot connect.
    pub failed_pops: BTreeSet<&'a str>,
    /// The reason for the first failure that was added.
    pub error: &'a str,
}

impl<'a> Results<'a> {
    /// Adds one agent's result. An empty `error` means that the agent can connect.
    pub fn add(&mut self, pop: &'a str, error: &'a str) {
        if error.is_empty() {
            self.has_passed = true;
            return;
        }
        self.failed_agents += 1;
        self.failed_pops.insert(pop);
        if self.error.is_empty() {
            self.error = error;
        }
    }

    /// Returns what the results say about the endpoint.
    pub fn reachability(&self, quorum: Quorum) -> Reachability {
        if self.has_passed {
            Reachability::Reachable
        } else if self.failed_pops.len() >= quorum.pops && self.failed_agents >= quorum.agents {
            Reachability::Unreachable
        } else {
            Reachability::Unknown
        }
    }
}

#[cfg(test)]
mod tests;
