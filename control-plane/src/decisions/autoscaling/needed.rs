//! Computes the number of endpoints that each autoscaled backend needs.
//!
//! An autoscaler removes endpoints when this number falls, so missing reports must not lower it. A
//! lost agent counts with its last demand. If that demand is unknown, the number keeps its last
//! value, or has none. It can always rise, because a standby region must grow during an outage.

use std::{
    collections::{BTreeMap, HashMap, HashSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use fleet_config::model::Service;
use fleet_rules::{
    AgentId, BackendName, ByPriority, PopId, Timestamp,
    ids::{RegionName, ServiceName},
};
use parking_lot::Mutex;
use rampmeter_api::store::{LastDemand, RosterEntry, RosterState};

use super::demand_for;
use crate::{
    decisions::DecisionContext,
    state::{
        StateContext,
        config::{self, ActiveConfig},
        isolation,
        peers::roster,
        shutdown::pause,
        stores,
    },
    store::AgentPresence,
};

/// The interval at which the roster and the demand are sampled.
const EVERY: Duration = Duration::from_secs(1);

/// The number of samples by which a fall in demand is delayed. The measured demand falls as soon as
/// an agent's reports stop, but replicas need up to about 8 s to agree that the agent is missing.
const DELAY: usize = 12;

/// An agent's demand is sampled only if the agent was heard within this time, because its measured
/// demand then begins to fall.
const FRESH: Duration = Duration::from_millis(1500);

/// The weight of the earlier samples in the moving average of an agent's demand.
const KEPT: f64 = 0.75;

/// The rate, in requests per second, below which an agent's demand is forgotten.
const NEGLIGIBLE: f64 = 1e-3;

/// How long the demand counts as unknown after the agents have stopped getting requests for all
/// services. A gateway that bypasses the agents looks the same as a fleet without clients.
const BYPASS_SUSPECTED_FOR: Duration = Duration::from_hours(1);

/// Operators are told that the demand is uncertain if lost agents add more than this share to it.
const NOTABLE: f64 = 0.1;

/// The latest results for all autoscaled backends.
#[derive(Debug, Default)]
pub(crate) struct EndpointsNeeded(Mutex<BTreeMap<BackendName, Need>>);

/// The endpoints that one backend needs.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Need {
    /// The number of endpoints, or `None` if this replica has never known the demand.
    pub(crate) endpoints: Option<f64>,
    /// Why `endpoints` is not simply measured.
    pub(crate) doubt: Option<Doubt>,
}

/// A reason why the measured demand may be too low.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Doubt {
    PartialView,
    MissingAgents,
    NoRequests,
}

impl EndpointsNeeded {
    pub(crate) fn all(&self) -> BTreeMap<BackendName, Need> {
        self.0.lock().clone()
    }

    /// Returns a sentence for `rampctl status` if the demand of a backend is unknown. A backend that
    /// needs less than one endpoint is left out, because it could not shrink anyway.
    pub(crate) fn problem(&self) -> Option<String> {
        let needs = self.0.lock();
        let mut unknown = needs
            .iter()
            .filter(|(_, need)| need.endpoints.is_some_and(|endpoints| endpoints > 1.0))
            .filter_map(|(name, need)| Some((name, need.doubt?)));
        let (name, doubt) = unknown.next()?;
        let more = match unknown.count() {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        let why = match doubt {
            Doubt::PartialView => "this replica does not see the whole fleet",
            Doubt::MissingAgents => "agents are missing",
            Doubt::NoRequests => "the agents get no requests, so a gateway may be bypassing them",
        };
        Some(format!(
            "the autoscaling metric of {name}{more} includes earlier demand, because {why}"
        ))
    }
}

/// Keeps the roster and the results up to date until the process exits.
pub(crate) async fn run(ctx: Arc<DecisionContext>) {
    let mut sampler = Sampler::default();
    while pause(ctx.as_ref(), EVERY).await {
        sampler.sample(ctx.as_ref());
    }
}

#[derive(Debug, Default)]
struct Sampler {
    /// The average requests per second of this replica's agents, for each autoscaled service.
    agents: BTreeMap<ServiceName, HashMap<AgentId, f64>>,
    backends: BTreeMap<BackendName, History>,
    /// When the fleet's demand was first seen to be zero, if it still is.
    idle_since: Option<Timestamp>,
}

impl Sampler {
    fn sample(&mut self, ctx: &DecisionContext) {
        let Some(fleet) = ctx.config() else { return };
        roster::update(ctx, |agent| self.last_demand(ctx, &fleet, agent));
        let is_autoscaled = |service: &Service| {
            let mut backends = service.backends.values();
            backends.any(|backend| backend.capacity_rps_per_endpoint.is_some())
        };
        let services = &fleet.file.services;
        self.agents
            .retain(|name, _| services.get(name).is_some_and(is_autoscaled));
        self.backends
            .retain(|name, _| fleet.backend(name).is_some());
        let autoscaled = Vec::from_iter(services.iter().filter(|(_, one)| is_autoscaled(one)));
        let mut needs = BTreeMap::new();
        if !autoscaled.is_empty() {
            self.follow_agents(ctx, autoscaled.iter().map(|(name, _)| *name));
            let gaps = Gaps::of(&roster::missing(ctx), self.fleet_doubt(ctx));
            for (name, service) in autoscaled {
                self.add_needs(ctx, &fleet, (name, service), &gaps, &mut needs);
            }
        }
        *ctx.endpoints_needed.0.lock() = needs;
    }

    fn follow_agents<'a>(
        &mut self,
        ctx: &DecisionContext,
        services: impl Iterator<Item = &'a ServiceName>,
    ) {
        let now = ctx.clock.now();
        let sessions = ctx.sessions.connected();
        let is_fresh: HashMap<_, _> = sessions
            .iter()
            .map(|session| (&session.who.agent, !session.is_silent(now, FRESH)))
            .collect();
        for name in services {
            let means = self.agents.entry(name.clone()).or_default();
            means.retain(|agent, mean| {
                if is_fresh.get(agent) == Some(&true) {
                    *mean *= KEPT;
                }
                is_fresh.contains_key(agent) && *mean > NEGLIGIBLE
            });
            for (agent, rate) in ctx.statistics.services.demand_by_agent(name) {
                if is_fresh.get(&agent) == Some(&true) {
                    *means.entry(agent).or_insert(KEPT * rate) += (1.0 - KEPT) * rate;
                }
            }
        }
    }

    /// Returns what a lost agent last contributed to the demand for each autoscaled backend.
    fn last_demand(
        &self,
        ctx: &DecisionContext,
        fleet: &ActiveConfig,
        agent: &AgentPresence,
    ) -> Vec<LastDemand> {
        let mut all = Vec::new();
        for (name, means) in &self.agents {
            let (Some(rate), Some(service), Some(seen)) = (
                means.get(&agent.agent),
                fleet.file.services.get(name),
                ctx.snapshots.services.get(name.as_str()),
            ) else {
                continue;
            };
            let rates = ByPriority([*rate, 0.0, 0.0, 0.0]);
            let demand = [(fleet.order(&agent.pop, name), rates)].into();
            for (region, backend) in &service.backends {
                let own = demand_for(region, &demand, seen.steering.plan.as_ref());
                let history = self.backends.get(&backend.name);
                if let Some(history) = history.filter(|_| own > 0.0) {
                    let last = LastDemand {
                        backend: backend.name.to_string(),
                        agent_per_second: own,
                        fleet_per_second: history.highest().unwrap_or(f64::INFINITY),
                    };
                    all.push(last);
                }
            }
        }
        all
    }

    /// Returns the reason, if any, why the demand of all backends is unknown.
    fn fleet_doubt(&mut self, ctx: &DecisionContext) -> Option<Doubt> {
        let now = ctx.clock.now();
        let services = ctx.snapshots.services.all();
        let is_idle = services
            .iter()
            .all(|(_, seen)| seen.figures.demand().total() <= 0.0);
        self.idle_since = is_idle.then(|| self.idle_since.unwrap_or(now));
        let had_requests = ctx.journal.lock().peaks.all().next().is_some();
        let may_be_bypassed = |since| had_requests && now.since(since) < BYPASS_SUSPECTED_FOR;
        if has_partial_view(ctx) {
            Some(Doubt::PartialView)
        } else if !roster::is_any_counted(ctx) {
            Some(Doubt::MissingAgents)
        } else if self.idle_since.is_some_and(may_be_bypassed) {
            Some(Doubt::NoRequests)
        } else {
            None
        }
    }

    fn add_needs(
        &mut self,
        ctx: &DecisionContext,
        fleet: &ActiveConfig,
        (name, service): (&ServiceName, &Service),
        gaps: &Gaps,
        needs: &mut BTreeMap<BackendName, Need>,
    ) {
        let Some(seen) = ctx.snapshots.services.get(name.as_str()) else {
            return;
        };
        let unseen = gaps.unseen.iter().flat_map(|pop| fleet.order(pop, name));
        let unseen: HashSet<RegionName> = unseen.collect();
        let utilization = config::settings(service).target_utilization;
        for (region, backend) in &service.backends {
            let Some(capacity) = backend.capacity_rps_per_endpoint else {
                continue;
            };
            let measured = demand_for(region, &seen.figures.origins, seen.steering.plan.as_ref());
            let history = self.backends.entry(backend.name.clone()).or_default();
            let unseen = unseen.contains(region).then_some(Doubt::MissingAgents);
            let (demand, doubt) = if let Some(doubt) = gaps.doubt.or(unseen) {
                // A shorter history may have begun after the reports stopped.
                let before = history.highest().filter(|_| history.0.len() == DELAY);
                let held = before.map(|before| before.max(measured));
                (held, Some(doubt))
            } else {
                let lost = gaps.lost.get(backend.name.as_str());
                let estimate = lost.map_or(measured, |lost| lost.added_to(measured));
                let is_notable = estimate > (1.0 + NOTABLE) * measured;
                let doubt = is_notable.then_some(Doubt::MissingAgents);
                (Some(history.add(estimate)), doubt)
            };
            let endpoints = demand.map(|demand| demand / (utilization * capacity));
            needs.insert(backend.name.clone(), Need { endpoints, doubt });
        }
    }
}

/// Returns whether agents may be reporting to replicas whose statistics this replica lacks.
fn has_partial_view(ctx: &StateContext) -> bool {
    let is_read = ctx.journal.lock().is_read;
    let lacks_others = isolation::is_isolated(ctx) || roster::is_starting(ctx);
    !is_read
        || !isolation::is_deciding(ctx)
        || (lacks_others && ctx.peers.has_others(&ctx.name))
        || !stores::others(ctx).is_empty()
}

/// What the measured demand lacks.
#[derive(Debug, Default)]
struct Gaps {
    /// Why the demand of all backends is unknown.
    doubt: Option<Doubt>,
    /// The POPs that have a missing agent whose demand is unknown.
    unseen: HashSet<PopId>,
    /// The last demand of the other missing agents, by backend.
    lost: HashMap<String, LostDemand>,
}

impl Gaps {
    fn of(missing: &[RosterEntry], doubt: Option<Doubt>) -> Self {
        let mut gaps = Self {
            doubt,
            ..Self::default()
        };
        for entry in missing {
            if entry.state() == RosterState::Unseen {
                gaps.unseen.extend(PopId::new(&entry.pop));
            }
            for last in &entry.demand {
                let lost = gaps.lost.entry(last.backend.clone()).or_default();
                lost.agents += last.agent_per_second;
                lost.fleet = lost.fleet.max(last.fleet_per_second);
            }
        }
        gaps
    }
}

/// The requests per second for one backend just before agents were lost.
#[derive(Debug, Default)]
struct LostDemand {
    agents: f64,
    fleet: f64,
}

impl LostDemand {
    /// Adds the lost agents' demand, but only up to the fleet's earlier demand. Their clients may
    /// have moved to other agents, and must not count twice.
    fn added_to(&self, measured: f64) -> f64 {
        measured.max(self.fleet.min(measured + self.agents))
    }
}

/// The last samples of one backend's demand from a time when it was known, oldest first.
#[derive(Debug, Default)]
struct History(VecDeque<f64>);

impl History {
    /// Adds a sample, and returns the demand to scale for.
    fn add(&mut self, demand: f64) -> f64 {
        if self.0.len() == DELAY {
            self.0.pop_front();
        }
        self.0.push_back(demand);
        demand.max(self.0[0])
    }

    fn highest(&self) -> Option<f64> {
        self.0.iter().copied().reduce(f64::max)
    }
}

#[cfg(test)]
mod tests;
