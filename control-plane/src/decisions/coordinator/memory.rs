//! Holds the in-memory state that the coordinator keeps for each service and backend between evaluations.

use std::{collections::BTreeMap, time::Duration};

use fleet_config::Endpoint;
use fleet_rules::{
    AgentId, BackendName, Evidence, Timestamp, controller::Controller, endpoints::are_replaced,
    evidence::Suspect, queue::QueueState,
};

use super::{endpoint_health::EndpointHealth, failover::ServiceSteering, moved_reads::MovedReads};
use crate::state::config::ActiveConfig;

/// The quiet period that prevents repeated events about an agent whose failures no other agent
/// sees. The agent must go this long without such failures before another event is recorded.
const SUSPECT_AGAIN: Duration = Duration::from_secs(60);

/// How long to wait for other agents, including those in distant POPs, to confirm an agent's
/// failures before an event reports the failures as unconfirmed.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(2);

/// The minimum time between two events saying that a backend's breaker was kept from opening.
const SHADOW_AGAIN: Duration = Duration::from_secs(30);

/// The coordinator's state for one service and its backends between evaluations.
#[derive(Debug, Default)]
pub(super) struct ServiceMemory {
    pub(super) backends: BTreeMap<BackendName, BackendMemory>,
    /// The state of the failover plan, or `None` before the service's first evaluation.
    pub(super) steering: Option<ServiceSteering>,
}

/// The coordinator's state for one backend between evaluations.
#[derive(Debug, Default)]
pub(super) struct BackendMemory {
    pub(super) controller: Controller,
    /// The estimated queue of requests at the backend. It is measured from this replica's agents
    /// and scaled up to the whole fleet's traffic.
    pub(super) queue: QueueState,
    /// The unhealthy endpoints as last sent to agents, or `None` before the first health check
    /// results.
    pub(super) health: Option<EndpointHealth>,
    pub(super) recent_events: RecentEvents,
    pub(super) moved_reads: MovedReads,
    /// The backend's configured endpoints at the last evaluation, kept to detect when a new fleet
    /// file replaces them.
    endpoints: Vec<Endpoint>,
}

impl BackendMemory {
    /// Returns whether the fleet file has replaced the backend's endpoints since the last call.
    pub(super) fn follow_endpoints(&mut self, fleet: &ActiveConfig, name: &BackendName) -> bool {
        let configured = fleet.backend(name).map(|(_, backend)| &backend.endpoints);
        configured
            .filter(|new| **new != self.endpoints)
            .is_some_and(|new| {
                let old = std::mem::replace(&mut self.endpoints, new.clone());
                !old.is_empty() && are_replaced(&old, new)
            })
    }
}

/// Remembers a backend's recent events that involved no state change, so that they are not recorded
/// again at every evaluation.
#[derive(Debug, Default)]
pub(super) struct RecentEvents {
    /// The agents that report failures which no other agent confirms. Each agent has two
    /// timestamps. The first is when the failures were first seen, or `None` once an event has been
    /// recorded. The second is when the failures were last seen.
    suspects: BTreeMap<AgentId, (Option<Timestamp>, Timestamp)>,
    shadowed: Option<Timestamp>,
}

impl RecentEvents {
    /// Returns the agents that should now be reported in an event, because no other agent has
    /// confirmed their failures within the time allowed. Agents that have already been reported are
    /// left out.
    pub(super) fn new_suspects<'a>(
        &mut self,
        evidence: &'a Evidence,
        now: Timestamp,
    ) -> Vec<&'a Suspect> {
        self.suspects.retain(|_, (first, last)| {
            now.since(*last) < first.map_or(SUSPECT_AGAIN, |_| CONFIRMED_WITHIN)
        });
        let is_due = |suspect: &&Suspect| {
            let known = self.suspects.entry(suspect.agent.clone());
            let (first, last) = known.or_insert((Some(now), now));
            *last = now;
            let due = first.take_if(|first| now.since(*first) >= CONFIRMED_WITHIN);
            due.is_some()
        };
        evidence.suspects.iter().filter(is_due).collect()
    }

    /// Notes that the breaker was kept from opening, and returns whether enough time has passed to
    /// write another event about that.
    pub(super) fn shadowed(&mut self, now: Timestamp) -> bool {
        let again = self
            .shadowed
            .is_none_or(|last| now.since(last) >= SHADOW_AGAIN);
        if again {
            self.shadowed = Some(now);
        }
        again
    }
}
