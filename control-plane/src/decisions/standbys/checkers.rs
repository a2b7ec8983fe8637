//! Assigns connection checks to agents, and collects their results.
//!
//! An agent reports its results only when they change, and they count for as long as the agent is
//! connected and has the check. A result therefore never outlives the agent that renews it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use fleet_config::{Kind, model::Fleet};
use fleet_rules::{
    AgentId, Timestamp,
    standby::{self, Caller, Quorum, Results},
    text::escape,
};
use rampmeter_api::v1;

use super::{Verdict, checks::Check};
use crate::{
    decisions::health_checks,
    grpc_errors::shorten,
    state::{
        StateContext,
        sessions::{SILENCE, Session, Sessions},
    },
};

/// The maximum number of checks in the fleet, which bounds the messages to agents and between
/// replicas. The reachability of further endpoints is unknown.
const MAX_CHECKS: usize = 10_000;

/// The maximum number of different errors that are kept of an agent's report, and their length in
/// bytes.
const MAX_ERRORS: usize = 100;
const ERROR_BYTES: usize = 200;

/// The checks of the whole fleet.
#[derive(Debug, Default)]
pub(super) struct Assignment {
    by_agent: BTreeMap<AgentId, Vec<v1::ConnectionCheck>>,
    /// The quorum of each check, by ID, or `None` if no agent can run the check.
    quorums: BTreeMap<u64, Option<Quorum>>,
}

impl Assignment {
    /// Assigns the checks of each fleet file to agents in the POPs that may use the check's region.
    pub(super) fn of(ctx: &StateContext, wanted: &[(&Fleet, Vec<&Check>)]) -> Self {
        let mut assignment = Self::default();
        if wanted.iter().all(|(_, checks)| checks.is_empty()) {
            return assignment;
        }
        let able = health_checks::live(ctx, |version| Kind::of(version).can().probes);
        let population = ctx.peers.population();
        for (fleet, checks) in wanted {
            let choose = |region: &str| {
                let callers = fleet.pops.iter().filter_map(|(name, pop)| {
                    let mut order = pop.region_order.iter();
                    let preference = order.position(|one| one.as_str() == region)?;
                    let agents = population.get(name).map_or(0, |count| *count as usize);
                    Some(Caller::new(name, preference, agents, able.get(name)))
                });
                standby::Checkers::choose(region, callers.collect())
            };
            let mut regions = BTreeMap::new();
            for Check {
                region, message, ..
            } in checks
            {
                let checkers = regions.entry(region).or_insert_with(|| choose(region));
                assignment.add(message, checkers);
            }
        }
        for checks in assignment.by_agent.values_mut() {
            checks.sort_unstable_by_key(|check| check.id);
        }
        assignment
    }

    fn add(&mut self, check: &v1::ConnectionCheck, checkers: &standby::Checkers<'_>) {
        if self.quorums.len() >= MAX_CHECKS || self.quorums.contains_key(&check.id) {
            return;
        }
        let agents = checkers.of(check.id);
        let quorum = (!agents.is_empty()).then_some(checkers.quorum);
        self.quorums.insert(check.id, quorum);
        for agent in agents {
            let checks = self.by_agent.entry(agent.clone()).or_default();
            checks.push(check.clone());
        }
    }
}

/// This replica's agents that have run checks, and the quorums of the whole fleet's checks.
#[derive(Debug, Default)]
pub(super) struct Checkers {
    /// The agents, by session number.
    agents: BTreeMap<u64, Checker>,
    quorums: BTreeMap<u64, Option<Quorum>>,
}

#[derive(Debug)]
struct Checker {
    session: Arc<Session>,
    /// The checks that the agent was sent, sorted by ID.
    checks: Vec<v1::ConnectionCheck>,
    results: Vec<v1::ConnectionResult>,
}

impl Checkers {
    /// Sends this replica's agents their checks, if those have changed.
    pub(super) fn send(&mut self, sessions: &Sessions, mut assignment: Assignment) {
        self.quorums = assignment.quorums;
        self.agents.retain(|_, agent| !agent.session.is_gone());
        for session in sessions.connected() {
            let checks = assignment.by_agent.remove(&session.who.agent);
            let checks = checks.unwrap_or_default();
            let sent = self.agents.get(&session.number);
            if sent.map_or(&[][..], |agent| &agent.checks) == checks {
                continue;
            }
            session.allowances.put_connection_checks(checks.clone());
            let agent = self.agents.entry(session.number).or_insert(Checker {
                session,
                checks: Vec::new(),
                results: Vec::new(),
            });
            agent.checks = checks;
        }
    }

    pub(super) fn record(&mut self, session: &Session, report: &v1::ConnectionResults) {
        if let Some(agent) = self.agents.get_mut(&session.number) {
            agent.results = report.results.iter().take(MAX_ERRORS).cloned().collect();
            for result in &mut agent.results {
                result.error = shorten(&escape(&result.error), ERROR_BYTES);
            }
        }
    }

    /// Returns the current results of this replica's agents.
    pub(super) fn results(&self, now: Timestamp) -> v1::ConnectionResults {
        let mut groups = BTreeMap::<_, Vec<u64>>::new();
        let mut passed = BTreeSet::new();
        for agent in self.agents.values() {
            if agent.session.is_gone() || now.since(agent.session.heard()) >= SILENCE {
                continue;
            }
            let mut pending = BTreeSet::from_iter(agent.checks.iter().map(|check| check.id));
            for result in &agent.results {
                let ids = result.checks.iter().filter(|id| pending.remove(*id));
                if result.error.is_empty() {
                    passed.extend(ids.copied());
                } else {
                    let key = (agent.session.who.pop.as_str(), result.error.as_str());
                    groups.entry(key).or_default().extend(ids);
                }
            }
        }
        groups.insert(("", ""), passed.into_iter().collect());
        groups.retain(|_, checks| !checks.is_empty());
        let mut all = v1::ConnectionResults::default();
        for ((pop, error), checks) in groups {
            let mut result = v1::ConnectionResult::default();
            (result.pop, result.error, result.checks) = (pop.to_owned(), error.to_owned(), checks);
            all.results.push(result);
        }
        all
    }

    /// Combines the results of this replica's agents with those of the other replicas.
    pub(super) fn verdicts(
        &self,
        others: impl Iterator<Item = v1::ConnectionResults>,
        now: Timestamp,
    ) -> BTreeMap<u64, Verdict> {
        let all = Vec::from_iter(others.chain([self.results(now)]));
        let mut by_check = BTreeMap::<u64, Results<'_>>::new();
        for result in all.iter().flat_map(|of_replica| &of_replica.results) {
            for id in &result.checks {
                let results = by_check.entry(*id).or_default();
                results.add(&result.pop, &result.error);
            }
        }
        let verdicts = self.quorums.iter().map(|(id, quorum)| {
            let results = by_check.remove(id).unwrap_or_default();
            let reachability = quorum.map(|quorum| results.reachability(quorum));
            let verdict = Verdict {
                reachability: reachability.unwrap_or_default(),
                error: results.error.to_owned(),
                failed_pops: results.failed_pops.into_iter().map(str::to_owned).collect(),
                lacks_agents: quorum.is_none(),
            };
            (*id, verdict)
        });
        verdicts.collect()
    }
}
