//! Chooses agents that show what a change does, and that have few callers to hurt.

use std::collections::BTreeMap;

/// The first stage has one agent in so many, and at most so many.
const ONE_IN: usize = 20;
const MOST_AGENTS: usize = 10;

/// An agent that can try a file.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Candidate {
    /// Its name.
    pub name: String,
    /// Its POP.
    pub pop: String,
    /// Its recent requests,
    pub requests: f64,
    /// and those of them that the change is about.
    pub affected: f64,
}

/// Who gets the file before all do.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stages {
    /// The first stage.
    pub agents: Vec<String>,
    /// The POP that the second adds; `None` if the fleet has no other.
    pub pop: Option<String>,
}

impl Stages {
    /// The first agents are of different POPs where that is possible.
    pub fn choose(candidates: &[Candidate]) -> Self {
        let mut pops = BTreeMap::<&str, Candidate>::new();
        for agent in candidates {
            let pop = pops.entry(&agent.pop).or_default();
            pop.name.clone_from(&agent.pop);
            pop.requests += agent.requests;
            pop.affected += agent.affected;
        }
        let pops = Vec::from_iter(pops.into_values());
        let (mut taken, mut agents) = (BTreeMap::<&str, usize>::new(), fitting(candidates));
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

/// Those with at least half the median of affected requests, where there are any; the least busy first.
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
