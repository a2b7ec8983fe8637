//! Chooses the agents for each stage of a rollout. A chosen agent must handle enough requests
//! affected by the change to reveal a problem. It should also have few clients, so that a problem
//! does little harm.

use std::collections::BTreeMap;

/// The size of the first rollout stage: one agent out of every `ONE_IN`, but at most `MOST_AGENTS`
/// agents.
const ONE_IN: usize = 20;
const MOST_AGENTS: usize = 10;

/// An agent that could take part in a rollout stage.
#[derive(Debug, Clone, Default)]
pub struct Candidate {
    /// The agent's name.
    pub name: String,
    /// The POP that the agent belongs to.
    pub pop: String,
    /// The number of requests that the agent handled recently.
    pub requests: f64,
    /// The number of those recent `requests` that the configuration change affects.
    pub affected: f64,
}

/// The agents that get a new fleet file before the whole fleet does.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stages {
    /// The names of the agents in the first stage.
    pub agents: Vec<String>,
    /// The POP whose agents get the new fleet file in the second stage, or `None` if the fleet has
    /// only one POP.
    pub pop: Option<String>,
}

impl Stages {
    /// Chooses the stages of a rollout. The agents of the first stage come from different POPs
    /// where possible.
    pub fn choose(candidates: &[Candidate]) -> Self {
        let mut pops = BTreeMap::<&str, Candidate>::new();
        for agent in candidates {
            let pop = pops.entry(&agent.pop).or_default();
            pop.name.clone_from(&agent.pop);
            pop.requests += agent.requests;
            pop.affected += agent.affected;
        }
        let pops = Vec::from_iter(pops.into_values());
        let mut taken = BTreeMap::<&str, usize>::new();
        let mut agents = fitting(candidates);
        agents.sort_by_cached_key(|agent| {
            *taken
                .entry(&agent.pop)
                .and_modify(|count| *count += 1)
                .or_default()
        });
        agents.truncate((candidates.len() / ONE_IN).clamp(1, MOST_AGENTS));
        Self {
            agents: agents.iter().map(|agent| agent.name.clone()).collect(),
            pop: fitting(&pops)
                .first()
                .filter(|_| pops.len() > 1)
                .map(|pop| pop.name.clone()),
        }
    }
}

/// Returns the candidates that are suitable for a rollout stage, least busy first. A candidate
/// needs enough requests affected by the change for a problem to show: at least half as many as the
/// median candidate has. If no requests are affected, all candidates are suitable.
fn fitting(all: &[Candidate]) -> Vec<&Candidate> {
    let mut affected = Vec::from_iter(
        all.iter()
            .map(|one| one.affected)
            .filter(|count| *count >= 1.0),
    );
    affected.sort_by(f64::total_cmp);
    let least = affected
        .get(affected.len().saturating_sub(1) / 2)
        .map_or(0.0, |median| median / 2.0);
    let mut fitting = Vec::from_iter(all.iter().filter(|one| one.affected >= least));
    fitting.sort_by(|a, b| {
        a.requests
            .total_cmp(&b.requests)
            .then_with(|| a.name.cmp(&b.name))
    });
    fitting
}
