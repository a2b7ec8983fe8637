//! The coordinator's state of a backend between two looks.

use std::{collections::BTreeMap, time::Duration};

use breaker_core::{
    AgentId, BackendName, Evidence, Timestamp, controller::Controller, endpoints::are_replaced,
    evidence::Suspect, queue::QueueState,
};
use fleet_config::Endpoint;

use super::health::EndpointHealth;
use crate::{config::Fleet, store::ReplicaView};

/// Time without suspicion after which a new event is written.
const SUSPECT_AGAIN: Duration = Duration::from_secs(60);

/// Time for the reports of far POPs to confirm what an agent sees.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(2);

/// Interval of events about a suppressed trip.
const SHADOW_AGAIN: Duration = Duration::from_secs(30);

/// One backend between two looks.
#[derive(Debug, Default)]
pub(super) struct BackendMemory {
    pub(super) controller: Controller,
    /// Its queue, for the requests of all replicas.
    pub(super) queue: QueueState,
    /// This replica's register, as last sent.
    pub(super) view: Option<ReplicaView>,
    /// Endpoints without requests, as last sent to agents; `None` before
    /// anything was found.
    pub(super) health: Option<EndpointHealth>,
    /// The newest epoch in which it was seen.
    pub(super) epoch: u64,
    pub(super) recent_events: RecentEvents,
    /// As configured at the last look.
    endpoints: Vec<Endpoint>,
}

impl BackendMemory {
    /// Returns whether the fleet file has replaced its endpoints since the last call.
    pub(super) fn follow_endpoints(&mut self, fleet: &Fleet, name: &BackendName) -> bool {
        let configured = fleet
            .config
            .backend(name)
            .map(|(_, backend)| &backend.endpoints);
        configured
            .filter(|new| **new != self.endpoints)
            .is_some_and(|new| {
                let old = std::mem::replace(&mut self.endpoints, new.clone());
                !old.is_empty() && are_replaced(&old, new)
            })
    }
}

/// When events without a commit were written, so that not every look repeats them.
#[derive(Debug, Default)]
pub(super) struct RecentEvents {
    /// When each was first suspected, unless it has had its event, and when last.
    suspects: BTreeMap<AgentId, (Option<Timestamp>, Timestamp)>,
    shadowed: Option<Timestamp>,
}

impl RecentEvents {
    /// Suspects without an event yet, whom others have had time to confirm.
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

    /// A trip is suppressed; `true` if an event is due.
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
