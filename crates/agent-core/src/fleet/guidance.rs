//! Tracks whether a control plane decides for this agent, and how long its decisions stay valid.

use std::{collections::BTreeSet, time::Duration};

use fleet_rules::{BackendName, Timestamp, ids::ServiceName};
use rampmeter_api::v1;

use super::control::Control;

/// How long a decision that rejects requests stays valid once the control plane stops responding.
/// It is short because the agent would otherwise keep rejecting requests after the backend has
/// recovered.
const REFUSED_FOR: Duration = Duration::from_secs(2);

/// The time that the control plane gets to replace outdated decisions after its store recovers from
/// an outage. During this time, heartbeats do not extend the validity of the agent's stored
/// decisions.
const DECIDES_AGAIN: Duration = Duration::from_secs(3);

/// What the control plane currently does for this agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Guidance {
    /// A replica responds and decides, with its store or in isolation.
    Guided,
    /// A replica responds and divides concurrency limits, but lacks the store for other decisions.
    LimitsOnly,
    /// No replica is connected, or the connected one does not respond.
    Lost,
}

/// What this agent knows about its control plane. All of it outlasts a stream.
#[derive(Debug, Default)]
pub(crate) struct Contact {
    /// Whether the control plane has failed to respond to a heartbeat.
    pub(super) is_unanswered: bool,
    /// Whether the last replica that responded rejected this agent.
    pub(crate) is_rejected: bool,
    /// The status of the connected replica, or the POP sizes that the last replica sent.
    pub(super) replica: v1::ReplicaStatus,
    /// The last time at which a control plane that had counted the agents was lost.
    pub(super) lost_at: Option<Timestamp>,
    /// The regions that accept no connections while no control plane decides for this agent.
    pub(super) lost_regions: BTreeSet<String>,
    /// The services whose requests a decision has rejected since the control plane was lost. Their
    /// decisions expire sooner, so that a recovered backend is not kept blocked.
    refusing: BTreeSet<ServiceName>,
    /// When a decision last rejected requests. Shortly after that, the agent checks more often that
    /// the control plane still responds.
    refused_at: Option<Timestamp>,
    /// The time until which heartbeats do not renew decisions, because the replica has only just
    /// regained its store.
    unconfirmed_until: Timestamp,
}

impl Control {
    /// Returns what the control plane currently does for this agent.
    pub(super) fn guidance(&self) -> Guidance {
        if self.link.is_none() || self.contact.is_unanswered {
            Guidance::Lost
        } else if self.replica_decides() {
            Guidance::Guided
        } else {
            Guidance::LimitsOnly
        }
    }

    fn replica_decides(&self) -> bool {
        !self.status.store_unavailable || self.contact.replica.isolated
    }

    /// Keeps [`Contact::lost_at`] current.
    pub(super) fn note_guidance(&mut self, now: Timestamp) {
        if self.guidance() == Guidance::Lost && !self.contact.replica.pops.is_empty() {
            self.contact.lost_at = Some(now);
        }
    }

    /// Records the connected replica's status. A replica that has just started has not counted the
    /// agents yet, so the previous counts then stay.
    pub(crate) fn take_replica_status(&mut self, mut status: v1::ReplicaStatus) {
        if status.pops.is_empty() {
            status.pops.clone_from(&self.contact.replica.pops);
        }
        let is_recounted = status.pops != self.contact.replica.pops;
        self.contact.replica = status;
        if is_recounted {
            for name in Vec::from_iter(self.services.keys().cloned()) {
                self.update_fleet_shares(&name);
            }
        }
    }

    /// Records whether the replica has lost its store.
    pub(super) fn take_store_status(&mut self, is_unavailable: bool, now: Timestamp) {
        if !self.replica_decides() && !is_unavailable {
            self.contact.unconfirmed_until = now + DECIDES_AGAIN;
        }
        self.status.store_unavailable = is_unavailable;
    }

    /// Renews the validity of the stored decisions, because the control plane has been heard from.
    /// Does nothing if the replica cannot decide or has only just regained its store, because
    /// the decisions may then be outdated.
    pub fn heard(&mut self, now: Timestamp) {
        if self.replica_decides() && now >= self.contact.unconfirmed_until {
            self.decisions.heard(now);
            self.steerings.heard(now);
        }
    }

    /// Returns how long the control plane's decisions about `service` stay valid without
    /// confirmation. The time is shorter if those decisions reject requests while the control plane
    /// is not responding.
    pub(super) fn valid_for(&self, service: &str) -> Duration {
        if self.contact.refusing.contains(service) {
            self.valid_for.min(REFUSED_FOR)
        } else {
            self.valid_for
        }
    }

    /// Records that the control plane is responding again.
    pub(super) fn answered(&mut self) {
        self.contact.is_unanswered = false;
        self.contact.refusing.clear();
    }

    /// Returns whether a decision from the control plane has caused this agent to reject requests
    /// within the last `REFUSED_FOR`.
    pub(super) fn is_refusing(&self, now: Timestamp) -> bool {
        self.contact
            .refused_at
            .is_some_and(|at| now.since(at) < REFUSED_FOR)
    }

    /// Records whether a decision is causing this backend's requests to be rejected, so that the
    /// decision expires sooner if the control plane is silent.
    pub(super) fn note_refusing(&mut self, name: &BackendName, is_alone: bool, now: Timestamp) {
        let Some(held) = self.decisions.get(name.as_str()) else {
            return;
        };
        let is_shut = held
            .decision
            .for_pop(&self.identity.pop)
            .circuit(now)
            .admission(now)
            <= 0.0;
        let is_limited = self
            .backends
            .get(name)
            .is_some_and(|state| state.backend.shared.stall.held() > 0);
        if !is_limited && held.decision.throttle.is_none() && !(is_shut && is_alone) {
            return;
        }
        self.contact.refused_at = Some(now);
        if self.guidance() == Guidance::Lost
            && let Some((service, _)) = self.services.get_key_value(name.service())
        {
            self.contact.refusing.insert(service.clone());
        }
    }
}
