//! Reports of this replica's agents by backend and agent: windows for the evidence, and figures
//! for operators.

mod backend;
mod diversions;
mod how;
mod intake;
mod latency;
mod load;
pub mod probes;
pub mod quotas;
mod rates;
mod services;
mod waits;

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use backend::{AgentFigures, BackendFigures};
use breaker_core::{
    AgentId, BackendName, BreakerPolicy, PopId, Timestamp, breaker::TrialCandidate, controller,
    evidence::Baseline, ids::ServiceName,
};
use indexmap::IndexMap;

pub(crate) use intake::Reporter;
pub use intake::{Intake, Noted};
pub use services::{Services, claims};

use crate::store::ReplicaView;

/// Figures for people, and demand, cover this much.
pub const SPAN: Duration = Duration::from_secs(10);

/// Candidates in a register; enough to prefer a POP that has not tried yet.
pub const CANDIDATES_TOLD: usize = controller::CANDIDATES_TOLD;

/// How long requests take is compared over this much: two calm reports.
const TOOK_SPAN: Duration = Duration::from_secs(2);

/// All figures of this replica.
#[derive(Debug, Default)]
pub struct Figures {
    /// Demand on quotas.
    pub quotas: quotas::Quotas,
    backends: Mutex<IndexMap<BackendName, BackendFigures>>,
    /// Requests that agents move or refuse apart from the plan.
    pub(crate) diversions: diversions::Diversions,
    /// Findings of health checks.
    pub probes: probes::Probes,
    /// Figures of whole services.
    pub services: Services,
}

impl Figures {
    /// This replica's view of a backend, for its register; `None` without
    /// activity. The worst agents are those by evidence since `since`. The caller
    /// counts the agents that report.
    pub fn view(
        &self,
        name: &BackendName,
        policy: &BreakerPolicy,
        baseline: Baseline,
        since: Timestamp,
        now: Timestamp,
    ) -> Option<ReplicaView> {
        self.view_keeping(name, policy, policy.window, baseline, since, now)
    }

    /// The same with all outcomes of the time `kept`, which may be longer than the policy's window.
    pub(crate) fn view_keeping(
        &self,
        name: &BackendName,
        policy: &BreakerPolicy,
        kept: Duration,
        baseline: Baseline,
        since: Timestamp,
        now: Timestamp,
    ) -> Option<ReplicaView> {
        let mut backends = self.lock();
        let of_backend = backends.get_mut(name)?;
        of_backend.forget(kept.max(SPAN), since, now);
        if of_backend.agents.is_empty() {
            backends.swap_remove(name);
            return None;
        }
        Some(of_backend.view(policy, baseline, since, now))
    }

    /// Removes an agent's figures when its stream has ended, or an agent that reconnects under
    /// new names would count as several witnesses.
    pub fn forget(&self, agent: &AgentId) {
        self.diversions.forget(agent);
        let mut backends = self.lock();
        for backend in backends.values_mut() {
            backend.remove(agent);
        }
    }

    /// Agents that lately used a backend.
    pub(crate) fn users(&self, name: &BackendName) -> Vec<(AgentId, PopId)> {
        let backends = self.lock();
        let Some(backend) = backends.get(name) else {
            return Vec::new();
        };
        let agents = backend.agents.iter();
        agents
            .map(|(id, agent)| (id.clone(), backend.pops[agent.pop].name.clone()))
            .collect()
    }

    /// Agents of this replica that want the backend, by demand.
    pub fn candidates(&self, name: &BackendName, now: Timestamp) -> Vec<TrialCandidate> {
        let backends = self.lock();
        backends
            .get(name)
            .map_or_else(Vec::new, |b| b.candidates(now, usize::MAX))
    }

    /// Agents of this replica that wanted the backend some seconds ago. With little traffic, the next
    /// request is as likely to come to one of them.
    pub(crate) fn quiet_candidates(
        &self,
        name: &BackendName,
        now: Timestamp,
    ) -> Vec<TrialCandidate> {
        let backends = self.lock();
        backends
            .get(name)
            .map_or_else(Vec::new, |b| b.quiet_candidates(now))
    }

    /// Whether an agent has reported since `since`, again and again, that none of its requests
    /// is in flight at the backend.
    pub fn is_idle(&self, name: &BackendName, agent: &AgentId, since: Timestamp) -> bool {
        self.idle_for(name, agent, since) >= controller::IDLE_FOR
    }

    /// For how long after `since` it has reported that.
    pub(crate) fn idle_for(
        &self,
        name: &BackendName,
        agent: &AgentId,
        since: Timestamp,
    ) -> Duration {
        let backends = self.lock();
        let agent = backends.get(name).and_then(|b| b.agents.get(agent));
        agent.map_or(Duration::ZERO, |a| a.last_report.since(a.busy.max(since)))
    }

    /// Latency of the last second or two, over a service's backends: a sparse
    /// histogram.
    pub fn recent_latency(&self, service: &ServiceName, now: Timestamp) -> Vec<(u32, u32)> {
        let backends = self.lock();
        let of_service = backends
            .iter()
            .filter(|(n, _)| n.service() == service.as_str());
        let since = seconds(now).saturating_sub(1);
        latency::sum(of_service.map(|(_, backend)| &backend.latency), since)
    }

    /// Drops backends that are no longer configured.
    pub fn retain(&self, keep: impl Fn(&BackendName) -> bool) {
        self.lock().retain(|name, _| keep(name));
        self.diversions.retain(&keep);
        self.probes.retain(keep);
    }

    fn lock(&self) -> MutexGuard<'_, IndexMap<BackendName, BackendFigures>> {
        self.backends.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn seconds(at: Timestamp) -> u64 {
    at.as_millis() / 1000
}

#[cfg(test)]
mod tests;
