//! Active health checks: which agents check which endpoints, when an agent considers an endpoint
//! unhealthy, and how the agents' results are merged.
//!
//! Only a few agents in each POP (the probers) check an endpoint, because checks from hundreds of
//! agents would make up most of its traffic. Rendezvous hashing (Thaler, Ravishankar, 1998) selects
//! them. Every control-plane replica gets the same assignment from the same list of agents, and an
//! agent that joins or leaves affects only its own endpoints.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    ids::{AgentId, BackendName, PopId},
    shed::{finish, fnv1a},
};

/// An endpoint to health-check, and the number of agents that check it in each POP.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Probed {
    /// The backend that the endpoint belongs to.
    pub backend: BackendName,
    /// The endpoint's address, as written in the fleet file.
    pub endpoint: String,
    /// The number of agents in each POP that check the endpoint. At least 1.
    pub probers: u32,
}

/// Assigns the health checks of every endpoint to agents. In each point of presence, rendezvous
/// hashing selects `probers` agents per endpoint, or all agents if there are fewer. The result
/// lists every agent, including those with nothing to check.
pub fn assign<'a>(
    endpoints: &'a [Probed],
    agents: &BTreeMap<PopId, BTreeSet<AgentId>>,
) -> BTreeMap<AgentId, Vec<&'a Probed>> {
    let mut assigned: BTreeMap<AgentId, Vec<&Probed>> = agents
        .values()
        .flatten()
        .map(|agent| (agent.clone(), Vec::new()))
        .collect();
    let hashed: Vec<Vec<(u64, &AgentId)>> = agents
        .values()
        .map(|pop| {
            let hash = |agent| (fnv1a(AgentId::as_str(agent).as_bytes()), agent);
            pop.iter().map(hash).collect()
        })
        .collect();
    for probed in endpoints {
        let backend = finish(fnv1a(probed.backend.as_str().as_bytes()));
        let key = finish(backend ^ fnv1a(probed.endpoint.as_bytes()));
        for pop in &hashed {
            for agent in heaviest(key, pop, probed.probers as usize) {
                assigned.entry(agent.clone()).or_default().push(probed);
            }
        }
    }
    assigned
}

/// Selects the agents that health-check one endpoint: the `count` agents with the highest
/// rendezvous hash weight for the endpoint's `key`.
pub(crate) fn heaviest<'a>(
    key: u64,
    agents: &[(u64, &'a AgentId)],
    count: usize,
) -> impl Iterator<Item = &'a AgentId> {
    let weigh = |(hash, agent): &(u64, &'a AgentId)| (finish(key ^ finish(*hash)), *agent);
    let mut weighed: Vec<_> = agents.iter().map(weigh).collect();
    // Keep only the `count` agents with the highest hash weights, which will health-check the
    // endpoint. The agent's name breaks ties.
    if count < weighed.len() {
        weighed.select_nth_unstable_by(count, |a, b| b.cmp(a));
        weighed.truncate(count);
    }
    weighed.into_iter().map(|(_, agent)| agent)
}

/// The numbers of consecutive health check results needed to change an endpoint's health.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RiseFall {
    /// The number of consecutive successes that mark an endpoint healthy. At least 1.
    pub rise: u32,
    /// The number of consecutive failures that mark an endpoint unhealthy. At least 1.
    pub fall: u32,
}

/// One endpoint's health according to one agent's health checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Health {
    healthy: bool,
    /// The number of consecutive health check results that contradict `healthy`. Enough such
    /// results flip the endpoint's state.
    against: u32,
}

impl Health {
    /// Creates an endpoint's state before this agent's first health check. `healthy` should be the
    /// fleet's current view of the endpoint, so that a newly assigned agent does not restore a dead
    /// endpoint without a successful check.
    pub const fn new(healthy: bool) -> Self {
        Self {
            healthy,
            against: 0,
        }
    }

    /// Returns whether the endpoint may receive requests.
    pub const fn is_healthy(self) -> bool {
        self.healthy
    }

    /// Returns the endpoint's health after one more health check. The health flips once the number
    /// of consecutive contrary results reaches the threshold in `limits`.
    #[must_use]
    pub const fn after(self, succeeded: bool, limits: RiseFall) -> Self {
        if succeeded == self.healthy {
            return Self::new(self.healthy);
        }
        let needed = if self.healthy {
            limits.fall
        } else {
            limits.rise
        };
        let against = self.against + 1;
        if against >= needed {
            return Self::new(succeeded);
        }
        Self {
            healthy: self.healthy,
            against,
        }
    }
}

/// One endpoint's health check results from one POP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Finding<'a> {
    /// The endpoint's address, as written in the fleet file.
    pub endpoint: &'a str,
    /// The POP whose agents ran the health checks.
    pub pop: &'a PopId,
    /// The number of agents that find the endpoint healthy.
    pub healthy: u32,
    /// The number of agents that find the endpoint unhealthy.
    pub unhealthy: u32,
}

/// The POPs at which an endpoint counts as unhealthy and gets no requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unhealthy {
    /// The endpoint is unhealthy at every POP, because most POPs that check it find it unhealthy.
    Everywhere,
    /// The endpoint is unhealthy only at these POPs, whose network path to it is broken.
    At(BTreeSet<PopId>),
}

impl Unhealthy {
    /// Returns whether the endpoint is unhealthy for the agents of `pop`.
    pub fn at(&self, pop: &PopId) -> bool {
        match self {
            Self::Everywhere => true,
            Self::At(pops) => pops.contains(pop),
        }
    }
}

/// Merges recent health check results, and returns the endpoints that are unhealthy at any POP. A
/// majority of the checking agents decides for a POP, and a majority of POPs decides for the fleet.
/// Ties and endpoints without recent results count as healthy.
pub fn merge<'a>(findings: impl IntoIterator<Item = Finding<'a>>) -> BTreeMap<String, Unhealthy> {
    let mut votes = BTreeMap::<&str, BTreeMap<&PopId, (u32, u32)>>::new();
    for finding in findings {
        let pops = votes.entry(finding.endpoint).or_default();
        let (healthy, unhealthy) = pops.entry(finding.pop).or_default();
        *healthy = healthy.saturating_add(finding.healthy);
        *unhealthy = unhealthy.saturating_add(finding.unhealthy);
    }
    let judged = votes.into_iter().filter_map(|(endpoint, pops)| {
        let probing = pops.values().filter(|(h, u)| h + u > 0).count();
        let saying = pops.iter().filter(|(_, (h, u))| u > h);
        let saying: BTreeSet<PopId> = saying.map(|(pop, _)| (*pop).clone()).collect();
        let most = saying.len() * 2 > probing;
        let unhealthy = if most {
            Unhealthy::Everywhere
        } else {
            Unhealthy::At(saying)
        };
        (unhealthy != Unhealthy::At(BTreeSet::new())).then(|| (endpoint.to_owned(), unhealthy))
    });
    judged.collect()
}

/// The prefix of the health check error that is reported when only some of an endpoint's IP
/// addresses fail. The endpoint as a whole still counts as healthy.
pub const SOME_ADDRESSES_FAIL: &str = "some addresses fail";

/// Returns a marker which says that only some of `endpoint`'s IP addresses fail their health
/// checks. The marker is added to the backend's list of unhealthy endpoints.
///
/// The marker tells every agent to resolve the hostname and check the resulting addresses itself,
/// because a hostname can resolve differently in each location.
pub fn partly_unhealthy(endpoint: &str) -> String {
    format!("{endpoint} in part")
}
