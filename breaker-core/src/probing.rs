//! Active health checks: which agent probes which endpoint, when one prober finds an endpoint
//! unhealthy, and how the findings of several are merged.
//!
//! A few agents of each POP probe an endpoint: with hundreds of agents, probes by all would be
//! most of its traffic. Rendezvous hashing (Thaler, Ravishankar, 1998) picks them. Every
//! replica of the control plane gets the same result from the same list of agents, and an agent
//! that comes or goes moves only its own endpoints.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    ids::{AgentId, BackendName, PopId},
    shed::{finish, fnv1a},
};

/// One endpoint of one backend, and the number of agents that probe it in each POP.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Probed {
    /// The backend.
    pub backend: BackendName,
    /// As in the fleet file.
    pub endpoint: String,
    /// Probers of each POP, 1 and up.
    pub probers: u32,
}

/// Assigns probers to every endpoint: in each POP the `probers` agents with the highest random
/// weight, or all if there are fewer. The result has every agent, also those without endpoints.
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

/// The `count` agents with the highest weight for `key`.
fn heaviest<'a>(
    key: u64,
    agents: &[(u64, &'a AgentId)],
    count: usize,
) -> impl Iterator<Item = &'a AgentId> {
    let weigh = |(hash, agent): &(u64, &'a AgentId)| (finish(key ^ finish(*hash)), *agent);
    let mut weighed: Vec<_> = agents.iter().map(weigh).collect();
    // Agents with equal weights are ordered by name.
    if count < weighed.len() {
        weighed.select_nth_unstable_by(count, |a, b| b.cmp(a));
        weighed.truncate(count);
    }
    weighed.into_iter().map(|(_, agent)| agent)
}

/// Probes in a row that change an endpoint's health.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RiseFall {
    /// Successes in a row that make an endpoint healthy, 1 and up.
    pub rise: u32,
    /// Failures in a row that make it unhealthy, 1 and up.
    pub fall: u32,
}

/// One endpoint's health as one prober sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Health {
    healthy: bool,
    /// Probes in a row with the opposite result.
    against: u32,
}

impl Health {
    /// The state before the first probe: the fleet's, so that a new prober does not restore a
    /// dead endpoint without a success of its own.
    pub const fn new(healthy: bool) -> Self {
        Self {
            healthy,
            against: 0,
        }
    }

    /// Whether requests may go there.
    pub const fn is_healthy(self) -> bool {
        self.healthy
    }

    /// After one more probe.
    #[must_use]
    pub const fn after(self, succeeded: bool, limits: RiseFall) -> Self {
        if succeeded == self.healthy {
            return Self::new(self.healthy);
        }
        let needed = match self.healthy {
            true => limits.fall,
            false => limits.rise,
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

/// One endpoint's health as one POP's probers see it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Finding<'a> {
    /// As in the fleet file.
    pub endpoint: &'a str,
    /// Their POP.
    pub pop: &'a PopId,
    /// Probers that find it healthy.
    pub healthy: u32,
    /// Probers that do not.
    pub unhealthy: u32,
}

/// Where an endpoint takes no requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unhealthy {
    /// At every POP: most POPs with probers find it unhealthy.
    Everywhere,
    /// At these POPs only, as their path to it is broken.
    At(BTreeSet<PopId>),
}

impl Unhealthy {
    /// Whether it is unhealthy for agents of `pop`.
    pub fn at(&self, pop: &PopId) -> bool {
        match self {
            Self::Everywhere => true,
            Self::At(pops) => pops.contains(pop),
        }
    }
}

/// The endpoints that are unhealthy somewhere, by recent findings. The majority of a POP's
/// probers decides for the POP, and the majority of POPs for the fleet. Ties and endpoints
/// without recent probes count as healthy.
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
        let unhealthy = match most {
            true => Unhealthy::Everywhere,
            false => Unhealthy::At(saying),
        };
        (unhealthy != Unhealthy::At(BTreeSet::new())).then(|| (endpoint.to_owned(), unhealthy))
    });
    judged.collect()
}

/// How a prober's error begins if it finds an endpoint healthy, but not all addresses of its name.
pub const SOME_ADDRESSES_FAIL: &str = "some addresses fail";

/// Stands among the unhealthy endpoints of a backend while only some addresses of this one fail.
/// Names resolve differently from place to place, so each agent then checks its own addresses.
/// Agents of e8bd73a ignore it.
pub fn partly_unhealthy(endpoint: &str) -> String {
    format!("{endpoint} in part")
}
