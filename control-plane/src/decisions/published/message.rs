//! Builds the message that contains the decisions that a stream has not been sent yet.

use fleet_rules::{BackendName, Timestamp, ids::ServiceName};
use rampmeter_api::{
    convert::{decision, steering},
    v1,
};

use super::{Changed, Changes, Entry, Inner, ServiceEntry};

impl ServiceEntry {
    fn wire(&self, name: &ServiceName, now: Timestamp) -> v1::ServiceDecision {
        steering::service_decision(name, &self.steering, now)
    }
}

impl Entry {
    fn wire(&self, name: &BackendName, now: Timestamp) -> v1::Decision {
        decision::decision(name, &self.breaker, &self.policy, now)
    }
}

impl Inner {
    pub(super) fn message(
        &self,
        since: Option<u64>,
        changes: Changes,
        sequence: u64,
        now: Timestamp,
    ) -> v1::ConnectResponse {
        let mut message = v1::Decisions {
            sequence,
            complete: since.is_none(),
            store_unavailable: self.store_unavailable,
            ..v1::Decisions::default()
        };
        match since {
            None => self.tell_all(&mut message, now),
            Some(since) => self.tell_since(since, changes, &mut message, now),
        }
        v1::ConnectResponse::from(v1::connect_response::Message::Decisions(message))
    }

    /// Adds all active decisions and health check results to `message`. Such a complete message
    /// replaces the agent's state, so it need not list removed backends.
    fn tell_all(&self, message: &mut v1::Decisions, now: Timestamp) {
        let entries = self.entries.iter();
        message.decisions = entries.map(|(name, e)| e.wire(name, now)).collect();
        let services = self.services.iter();
        message.services = services.map(|(name, s)| s.wire(name, now)).collect();
        message.health = self.health.values().map(|(_, h)| h.clone()).collect();
    }

    fn tell_since(
        &self,
        since: u64,
        changes: Changes,
        message: &mut v1::Decisions,
        now: Timestamp,
    ) {
        for (_, changed) in self.changes.range(since + 1..) {
            match changed {
                Changed::Backend(name) => {
                    let entry = self.entries.get(name);
                    message.decisions.extend(entry.map(|e| e.wire(name, now)));
                }
                Changed::Service(name) => {
                    let held = self.services.get(name);
                    let held = held.filter(|s| changes == Changes::All || s.urgent > since);
                    message.services.extend(held.map(|s| s.wire(name, now)));
                }
                Changed::Health(name) => {
                    let found = self.health.get(name);
                    message
                        .health
                        .extend(found.map(|(_, health)| health.clone()));
                }
            }
        }
        let removed = self.removed.iter().filter(|(_, at)| **at > since);
        message.removed = removed.map(|(name, _)| name.as_str().to_owned()).collect();
    }
}
