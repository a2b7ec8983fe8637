//! Holds the active decisions in one table that all agent streams read.
//!
//! Every change gets a sequence number. Each stream remembers the last sequence number that it sent
//! and requests the changes after it, so a slow stream gets one combined message and needs no
//! queue. A message that several streams request at the same time is encoded once and shared.

mod message;
mod urgency;

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use fleet_rules::{
    BackendName, Breaker, BreakerPolicy, Steering, Timestamp, Version, ids::ServiceName,
};
use parking_lot::Mutex;
use prost::Message;
use rampmeter_api::v1;
use tokio::{sync::watch, time::Instant};

use self::urgency::{Urgency, is_next, tells_the_same, tells_the_same_of, urgency_of};

/// How long an encoded message of decisions may be reused for other agents' streams. The times in
/// the message are relative to when it was encoded, so reuse can make them wrong by up to this
/// much.
const SHARED_FOR: Duration = Duration::from_millis(20);

/// The number of encoded decision messages that are cached for reuse by other agents' streams. This
/// is enough for both kinds of message (urgent changes and all changes), and for streams that are
/// one message behind.
const SHARED: usize = 8;

/// If more agents than this are connected, minor decision changes are sent with a short delay,
/// because waking all the agents' streams at once is expensive. [`urgency_of`] determines which
/// changes are minor.
const MANY: usize = 500;

/// The number of recent decision changes whose creation time is kept, in order to measure how long
/// agents take to acknowledge a change. This number is ample, because an acknowledgement takes only
/// a few milliseconds.
const BIRTHS_KEPT: usize = 256;

/// Records how far an agent has been sent the changes in the decision table, as sequence numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Position {
    /// The sequence number of the newest urgent change that was sent.
    urgent: u64,
    /// The sequence number up to which all changes were sent, including non-urgent ones.
    all: u64,
}

impl Position {
    /// Returns the newest sequence number that the stream has been sent.
    pub(crate) fn sequence(self) -> u64 {
        self.all.max(self.urgent)
    }

    const fn of(self, changes: Changes) -> u64 {
        match changes {
            Changes::Urgent => self.urgent,
            Changes::All => self.all,
        }
    }
}

/// Selects which decision changes a message to an agent contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Changes {
    /// Only the decision changes that agents need soon. These changes are the same for all agents,
    /// so their streams can share one encoded message.
    Urgent,
    /// All changes, including those that only update statistics.
    All,
}

/// The active decisions about all backends and services.
#[derive(Debug)]
pub(crate) struct PublishedDecisions {
    inner: Mutex<Inner>,
    changed: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Inner {
    sequence: u64,
    /// The sequence number of the newest change that agents need soon.
    wanted: u64,
    /// The sequence number of the newest change that only updated statistics.
    figures: u64,
    entries: BTreeMap<BackendName, Entry>,
    /// The backends that were removed, each with the sequence number of its removal.
    removed: BTreeMap<BackendName, u64>,
    /// The active decision for each service. Removed services are not tracked separately, because
    /// agents learn of the removal from the list of removed backends.
    services: BTreeMap<ServiceName, ServiceEntry>,
    /// Each backend's health check results, with the sequence number of their last change.
    health: BTreeMap<BackendName, (u64, v1::BackendHealth)>,
    /// The backends, services and health check results in the table, each indexed by the sequence
    /// number of its last change. The index finds recent changes without scanning thousands of
    /// entries.
    changes: BTreeMap<u64, Changed>,
    store_unavailable: bool,
    births: VecDeque<(u64, Instant)>,
    /// The most recently encoded messages, for reuse by other streams.
    shared: VecDeque<EncodedMessage>,
}

#[derive(Debug)]
enum Changed {
    Backend(BackendName),
    Service(ServiceName),
    Health(BackendName),
}

#[derive(Debug)]
struct Entry {
    sequence: u64,
    breaker: Breaker,
    policy: BreakerPolicy,
}

#[derive(Debug)]
struct ServiceEntry {
    /// The sequence number of the last change.
    sequence: u64,
    /// The sequence number of the last change that agents need soon.
    urgent: u64,
    steering: Steering,
}

/// An encoded message that is cached for reuse by other streams.
#[derive(Debug)]
struct EncodedMessage {
    changes: Changes,
    /// The message contains the decision changes with sequence numbers after `since`, up to
    /// `sequence`. If `since` is `None`, the message contains all decisions.
    since: Option<u64>,
    sequence: u64,
    at: Timestamp,
    frame: Bytes,
}

impl PublishedDecisions {
    /// Creates an empty table.
    pub(crate) fn new() -> Self {
        Self {
            // Start the sequence numbers at 1, because an agent that has applied no decisions
            // acknowledges sequence number 0.
            inner: Mutex::new(Inner {
                sequence: 1,
                ..Inner::default()
            }),
            changed: watch::Sender::new(1),
        }
    }

    /// Publishes a backend's decision to all streams. A decision older than the current one is
    /// ignored, so a stream never sees a version decrease.
    pub(crate) fn publish(&self, name: &BackendName, breaker: &Breaker, policy: &BreakerPolicy) {
        let mut inner = self.inner.lock();
        if let Some(held) = inner.entries.get_mut(name) {
            if breaker.version < held.breaker.version {
                return;
            }
            if held.breaker == *breaker && tells_the_same_of(breaker, &held.policy, policy) {
                held.policy = policy.clone();
                return;
            }
        }
        let sequence = inner.advance(Urgency::Now);
        inner.removed.remove(name);
        let entry = Entry {
            sequence,
            breaker: breaker.clone(),
            policy: policy.clone(),
        };
        let before = inner.entries.insert(name.clone(), entry);
        let before = before.map(|entry| entry.sequence);
        inner.change(before, Changed::Backend(name.clone()));
        // Unlock the table before waking the agents' streams, so that the first streams can read
        // and send the change while the rest are still being woken.
        drop(inner);
        self.changed.send_replace(sequence);
    }

    /// Publishes a service's decision to all agents' streams, ignoring a decision that is older
    /// than the current one. [`publish`](Self::publish) does the same for a backend.
    pub(crate) fn publish_service(&self, name: &ServiceName, steering: &Steering) {
        let mut inner = self.inner.lock();
        let mut urgency = Urgency::Now;
        let mut urgent = 0;
        if let Some(entry) = inner.services.get_mut(name) {
            let held = &mut entry.steering;
            if held == steering || steering.version < held.version {
                return;
            }
            if is_next(held.version, steering.version) && tells_the_same(held, steering) {
                *held = steering.clone();
                return;
            }
            let are_many = self.changed.receiver_count() > MANY;
            urgency = urgency_of(held, steering, are_many);
            urgent = entry.urgent;
        }
        let sequence = inner.advance(urgency);
        let entry = ServiceEntry {
            sequence,
            urgent: match urgency {
                Urgency::None => urgent,
                Urgency::Soon | Urgency::Now => sequence,
            },
            steering: steering.clone(),
        };
        let before = inner.services.insert(name.clone(), entry);
        let before = before.map(|entry| entry.sequence);
        inner.change(before, Changed::Service(name.clone()));
        drop(inner);
        if urgency == Urgency::Now {
            self.changed.send_replace(sequence);
        }
    }

    /// Publishes a backend's health check results, replacing the previous ones.
    pub(crate) fn publish_health(&self, name: &BackendName, health: v1::BackendHealth) {
        let mut inner = self.inner.lock();
        let same = inner.health.get(name).is_some_and(|(_, h)| *h == health);
        if same {
            return;
        }
        let sequence = inner.advance(Urgency::Now);
        let before = inner.health.insert(name.clone(), (sequence, health));
        let before = before.map(|(sequence, _)| sequence);
        inner.change(before, Changed::Health(name.clone()));
        self.changed.send_replace(sequence);
    }

    /// Returns the version of a backend's active decision.
    pub(crate) fn version(&self, name: &BackendName) -> Option<Version> {
        let inner = self.inner.lock();
        inner.entries.get(name).map(|held| held.breaker.version)
    }

    /// Returns whether the table already has this `version`, or a newer one, of a backend's
    /// decision. Only versions from the same epoch (the same history of the store) are compared.
    pub(crate) fn has(&self, name: &str, version: Version) -> bool {
        let inner = self.inner.lock();
        let held = inner.entries.get(name);
        held.is_some_and(|held| held.breaker.version.includes(version))
    }

    /// Returns whether the table already has this `version`, or a newer one, of a service's
    /// decision. [`has`](Self::has) does the same for a backend.
    pub(crate) fn has_service(&self, name: &str, version: Version) -> bool {
        let inner = self.inner.lock();
        let held = inner.services.get(name);
        held.is_some_and(|held| held.steering.version.includes(version))
    }

    /// Returns whether a backend's active decision assumed that no other region can take over the
    /// backend's traffic. A different breaker policy applies in that case.
    pub(crate) fn is_alone(&self, name: &BackendName) -> bool {
        let inner = self.inner.lock();
        let held = inner.entries.get(name);
        held.is_some_and(|held| held.policy.is_alone)
    }

    /// Calls `read` with a backend's active decision and the policy that it was made with.
    pub(crate) fn read<T>(
        &self,
        name: &BackendName,
        read: impl FnOnce(&Breaker, &BreakerPolicy) -> T,
    ) -> Option<T> {
        self.inner
            .lock()
            .entries
            .get(name)
            .map(|held| read(&held.breaker, &held.policy))
    }

    /// Returns a service's active decision.
    pub(crate) fn steering(&self, name: &ServiceName) -> Option<Steering> {
        self.inner
            .lock()
            .services
            .get(name)
            .map(|held| held.steering.clone())
    }

    /// Returns the newest sequence number, and the services whose decisions changed after `since`.
    pub(crate) fn changed_services(&self, since: u64) -> (u64, Vec<String>) {
        let inner = self.inner.lock();
        let services = inner
            .changes
            .range(since + 1..)
            .filter_map(|(_, changed)| match changed {
                Changed::Backend(name) => Some(name.service().to_owned()),
                Changed::Service(name) => Some(name.to_string()),
                Changed::Health(_) => None,
            });
        (inner.sequence, services.collect())
    }

    /// Returns the version of a service's active decision, as [`version`](Self::version) does for a
    /// backend.
    pub(crate) fn service_version(&self, name: &ServiceName) -> Option<Version> {
        let inner = self.inner.lock();
        let held = inner.services.get(name);
        held.map(|held| held.steering.version)
    }

    /// Removes the decisions of the services for which `keep` returns `false`.
    pub(crate) fn retain_services(&self, keep: impl Fn(&ServiceName) -> bool) {
        let mut inner = self.inner.lock();
        inner.services.retain(|name, _| keep(name));
        let gone = |changed: &Changed| matches!(changed, Changed::Service(name) if !keep(name));
        inner.changes.retain(|_, changed| !gone(changed));
    }

    /// Removes the decisions and health check results of the backends for which `keep` returns
    /// `false`, and notifies the agents' streams.
    pub(crate) fn retain(&self, keep: impl Fn(&BackendName) -> bool) {
        let mut inner = self.inner.lock();
        inner.health.retain(|name, _| keep(name));
        inner.changes.retain(|_, changed| match changed {
            Changed::Backend(name) | Changed::Health(name) => keep(name),
            Changed::Service(_) => true,
        });
        let gone: Vec<_> = inner.entries.keys().filter(|n| !keep(n)).cloned().collect();
        if gone.is_empty() {
            return;
        }
        let sequence = inner.advance(Urgency::Now);
        for name in gone {
            inner.entries.remove(&name);
            inner.removed.insert(name, sequence);
        }
        self.changed.send_replace(sequence);
    }

    /// Tells all agents whether the control plane's store is currently unreachable.
    pub(crate) fn set_store_unavailable(&self, unavailable: bool) {
        let mut inner = self.inner.lock();
        if inner.store_unavailable != unavailable {
            inner.store_unavailable = unavailable;
            let sequence = inner.advance(Urgency::Now);
            self.changed.send_replace(sequence);
        }
    }

    /// Returns an encoded message with the decision changes that an agent has not been sent yet,
    /// and the agent's new position in the table. `told` is the position that was sent last. If
    /// `told` is `None`, the message contains all decisions. Returns `None` if there is nothing new
    /// to send.
    pub(crate) fn news(
        &self,
        told: Option<Position>,
        changes: Changes,
        now: Timestamp,
    ) -> Option<(Bytes, Position)> {
        let mut inner = self.inner.lock();
        let newest = inner.newest();
        let (changes, newly_told) = match (told, changes) {
            // The agent has not been sent the latest statistics updates, and a message of urgent
            // changes omits them. Leave the position `all` unchanged, so that a later message still
            // includes those updates.
            (Some(Position { all, .. }), Changes::Urgent) if all < inner.figures => {
                (changes, Position { all, ..newest })
            }
            (Some(_), Changes::Urgent) => (changes, newest),
            _ => (Changes::All, newest),
        };
        let since = told.map(|told| told.of(changes));
        let sequence = newest.of(changes);
        if since >= Some(sequence) {
            return None;
        }
        inner.shared.retain(|s| now.since(s.at) <= SHARED_FOR);
        let same = |s: &&EncodedMessage| (s.changes, s.since) == (changes, since);
        let shared = inner.shared.iter().find(same);
        if let Some(shared) = shared.filter(|s| s.sequence == sequence) {
            return Some((shared.frame.clone(), newly_told));
        }
        let message = inner.message(since, changes, sequence, now);
        let frame = Bytes::from(message.encode_to_vec());
        inner.shared.retain(|s| !same(&s));
        inner.shared.truncate(SHARED - 1);
        inner.shared.push_front(EncodedMessage {
            changes,
            since,
            sequence,
            at: now,
            frame: frame.clone(),
        });
        Some((frame, newly_told))
    }

    /// Returns a receiver that is notified of changes that agents need immediately.
    pub(crate) fn watch(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Returns the sequence number of the newest change to the decision table.
    #[cfg(test)]
    fn sequence(&self) -> u64 {
        self.inner.lock().sequence
    }

    /// Returns the sequence number of the newest change that is sent to agents without delay.
    pub(crate) fn urgent_sequence(&self) -> u64 {
        self.inner.lock().wanted
    }

    /// Returns how long ago the decision change with this `sequence` number was made, or `None` if
    /// its time was not recorded or is no longer kept.
    pub(crate) fn age(&self, sequence: u64) -> Option<Duration> {
        let inner = self.inner.lock();
        let birth = inner.births.iter().find(|(s, _)| *s == sequence);
        birth.map(|(_, at)| at.elapsed())
    }
}

impl Default for PublishedDecisions {
    fn default() -> Self {
        Self::new()
    }
}

impl Inner {
    fn advance(&mut self, urgency: Urgency) -> u64 {
        self.sequence += 1;
        match urgency {
            Urgency::None => self.figures = self.sequence,
            Urgency::Soon | Urgency::Now => self.wanted = self.sequence,
        }
        if urgency < Urgency::Now {
            // Do not record a creation time for a non-urgent change. It is sent late on purpose, so
            // it would distort the metric of how quickly agents apply decisions.
            return self.sequence;
        }
        self.births.push_back((self.sequence, Instant::now()));
        if self.births.len() > BIRTHS_KEPT {
            self.births.pop_front();
        }
        self.sequence
    }

    const fn newest(&self) -> Position {
        Position {
            urgent: self.wanted,
            all: self.sequence,
        }
    }

    /// Records in the index of changes that the item `what` changed at the newest sequence number.
    /// `before` is the sequence number of the item's previous change, whose index entry is removed.
    fn change(&mut self, before: Option<u64>, what: Changed) {
        if let Some(before) = before {
            self.changes.remove(&before);
        }
        self.changes.insert(self.sequence, what);
    }
}

#[cfg(test)]
mod tests;
