//! Aggregates the reports of this replica's agents, per backend and per agent.
//!
//! The aggregates serve two purposes: the sliding windows of outcomes are the evidence on which
//! breakers open, and the statistics are shown to operators.

mod backend;
mod details;
mod diversions;
pub(crate) mod health_checks;
mod intake;
mod latency;
mod load;
pub(crate) mod quotas;
mod rates;
pub(crate) mod services;
mod waits;

use std::time::Duration;

use fleet_rules::{
    AgentId, BackendName, BreakerPolicy, PopId, Timestamp, breaker::TrialCandidate, controller,
    evidence::Baseline, ids::ServiceName,
};
use indexmap::IndexMap;
use parking_lot::Mutex;

use self::backend::BackendStatistics;
use crate::store::ReplicaView;

pub(crate) use self::intake::Reporter;
pub(crate) use self::intake::{Intake, Noted};
pub(crate) use self::services::ServiceStatistics;

/// The period over which demand and the statistics for operators are measured.
pub(crate) const SPAN: Duration = Duration::from_secs(10);

/// The maximum number of its own agents that a replica offers to other replicas as senders of a
/// trial request, which tests whether a backend has recovered. This many are enough for the
/// controller to find an agent in a POP that has not sent a trial request yet.
pub(crate) const CANDIDATES_TOLD: usize = controller::CANDIDATES_TOLD;

/// The period over which a backend's current latency is measured for comparison with its normal
/// (baseline) latency. It spans two of the reports that agents send once per second.
const TOOK_SPAN: Duration = Duration::from_secs(2);

/// All statistics that this replica has collected from its agents.
#[derive(Debug, Default)]
pub(crate) struct Statistics {
    /// The rates of requests that are subject to each service's quota (fleet-wide rate limit), per
    /// agent.
    pub quotas: quotas::QuotaStatistics,
    backends: Mutex<IndexMap<BackendName, BackendStatistics>>,
    /// Counts of requests that agents reroute or reject on their own, outside the failover plan.
    pub(crate) diversions: diversions::Diversions,
    /// The results of health checks.
    pub probes: health_checks::HealthCheckResults,
    /// Statistics for whole services, across their regions.
    pub services: ServiceStatistics,
}

impl Statistics {
    /// Summarises this replica's statistics for a backend, for sharing with other replicas. Returns
    /// `None` if the backend has no activity. Only request outcomes after `since` are used to
    /// select the agents with the worst results. The calling code must fill in the number of
    /// reporting agents. Outcomes stay in memory for `kept`, which may exceed the policy's window.
    pub(crate) fn view(
        &self,
        name: &BackendName,
        policy: &BreakerPolicy,
        kept: Duration,
        baseline: Baseline,
        since: Timestamp,
        now: Timestamp,
    ) -> Option<ReplicaView> {
        let mut backends = self.backends.lock();
        let of_backend = backends.get_mut(name)?;
        of_backend.forget(kept.max(SPAN), since, now);
        if of_backend.agents.is_empty() {
            backends.swap_remove(name);
            return None;
        }
        Some(of_backend.view(policy, baseline, since, now))
    }

    /// Removes an agent's statistics when its stream has closed. If they were kept, an agent that
    /// reconnects under new names would count as several independent reporters.
    pub(crate) fn forget(&self, agent: &AgentId) {
        self.diversions.forget(agent);
        let mut backends = self.backends.lock();
        for backend in backends.values_mut() {
            backend.remove(agent);
        }
    }

    /// Returns the agents that have recently used a backend, each with its POP.
    pub(crate) fn users(&self, name: &BackendName) -> Vec<(AgentId, PopId)> {
        let backends = self.backends.lock();
        let Some(backend) = backends.get(name) else {
            return Vec::new();
        };
        let agents = backend.agents.iter();
        agents
            .map(|(id, agent)| (id.clone(), backend.pops[agent.pop].name.clone()))
            .collect()
    }

    /// Returns this replica's agents that have requests for the backend and could send a trial
    /// request, highest demand first.
    pub(crate) fn candidates(&self, name: &BackendName, now: Timestamp) -> Vec<TrialCandidate> {
        let backends = self.backends.lock();
        backends
            .get(name)
            .map_or_else(Vec::new, |b| b.candidates(now, usize::MAX))
    }

    /// Returns this replica's agents that have no current requests for the backend, but had some a
    /// few seconds ago. When traffic is low, these agents are worth choosing to send a trial
    /// request, because they are as likely as any other agent to get the next request.
    pub(crate) fn quiet_candidates(
        &self,
        name: &BackendName,
        now: Timestamp,
    ) -> Vec<TrialCandidate> {
        let backends = self.backends.lock();
        backends
            .get(name)
            .map_or_else(Vec::new, |b| b.quiet_candidates(now))
    }

    /// Returns how long an agent has been reporting no requests in flight to the backend, counted
    /// from `since` at the earliest.
    pub(crate) fn idle_for(
        &self,
        name: &BackendName,
        agent: &AgentId,
        since: Timestamp,
    ) -> Duration {
        let backends = self.backends.lock();
        let agent = backends.get(name).and_then(|b| b.agents.get(agent));
        agent.map_or(Duration::ZERO, |a| a.last_report.since(a.busy.max(since)))
    }

    /// Returns a service's latency histogram for the last one to two seconds, summed over its
    /// backends, as (bucket index, count) pairs.
    pub(crate) fn recent_latency(&self, service: &ServiceName, now: Timestamp) -> Vec<(u32, u32)> {
        let backends = self.backends.lock();
        let of_service = backends
            .iter()
            .filter(|(n, _)| n.service() == service.as_str());
        let since = seconds(now).saturating_sub(1);
        latency::sum(of_service.map(|(_, backend)| &backend.latency), since)
    }

    /// Drops backends that are no longer configured.
    pub(crate) fn retain(&self, keep: impl Fn(&BackendName) -> bool) {
        self.backends.lock().retain(|name, _| keep(name));
        self.diversions.retain(&keep);
        self.probes.retain(keep);
    }
}

/// Returns the number of the first second within the last `span`.
fn first_second(span: Duration, now: Timestamp) -> u64 {
    seconds(now).saturating_sub(span.as_secs()) + 1
}

fn seconds(at: Timestamp) -> u64 {
    at.as_millis() / 1000
}

#[cfg(test)]
mod tests;
