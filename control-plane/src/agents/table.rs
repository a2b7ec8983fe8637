//! The decisions in force, in one table that all streams read.
//!
//! Level-triggered: a stream remembers the sequence it has sent and asks for what
//! changed since, so that a slow one gets one coalesced message and there is no
//! queue. A message that several streams ask for at once is encoded once and shared.

mod message;
mod urgency;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use breaker_core::{
    BackendName, Breaker, BreakerPolicy, Steering, Timestamp, Version, ids::ServiceName,
};
use bytes::Bytes;
use prost::Message;
use rampmeter_api::v1;
use tokio::{sync::watch, time::Instant};

use self::urgency::{Urgency, is_next, tells_the_same, tells_the_same_of, urgency_of};

/// For how long an encoded message is shared. Its times are relative to its
/// sending: this is how far they may be off.
const SHARED_FOR: Duration = Duration::from_millis(20);

/// Messages that are shared at a time: of each kind, and for streams that missed the last one.
const SHARED: usize = 8;

/// Streams that count as many: see [`urgency_of`].
const MANY: usize = 500;

/// Sequences whose time of birth is remembered, for the convergence lag: more
/// than change within the few milliseconds that an acknowledgement takes.
const BIRTHS_KEPT: usize = 256;

/// How far a stream was told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// Sequence of the newest change of those that agents must know soon.
    urgent: u64,
    /// The same of all changes.
    all: u64,
}

impl Position {
    /// All changes up to this sequence.
    pub const fn all_of(sequence: u64) -> Self {
        Self {
            urgent: sequence,
            all: sequence,
        }
    }

    /// The newest sequence that the stream was told of.
    pub fn sequence(self) -> u64 {
        self.all.max(self.urgent)
    }

    const fn of(self, changes: Changes) -> u64 {
        match changes {
            Changes::Urgent => self.urgent,
            Changes::All => self.all,
        }
    }
}

/// Which changes a message has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Changes {
    /// Those that agents must know soon. All streams wait for the same ones, so one message serves
    /// them all.
    Urgent,
    /// Mere figures, too.
    All,
}

/// The decisions in force.
#[derive(Debug)]
pub struct Table {
    inner: Mutex<Inner>,
    changed: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Inner {
    sequence: u64,
    /// The newest sequence that agents must know of soon.
    wanted: u64,
    /// The newest one with mere figures.
    figures: u64,
    entries: BTreeMap<BackendName, Entry>,
    /// Backends that left, with the sequence in which they did.
    removed: BTreeMap<BackendName, u64>,
    /// Decisions about services. Those of services that left are not listed: their backends
    /// leave, too.
    services: BTreeMap<ServiceName, ServiceEntry>,
    /// Findings of health checks, with the sequence in which they changed.
    health: BTreeMap<BackendName, (u64, v1::BackendHealth)>,
    /// What changed last in which sequence, so that a change among thousands is found at once.
    changes: BTreeMap<u64, Changed>,
    store_unavailable: bool,
    births: VecDeque<(u64, Instant)>,
    /// The latest messages.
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
    /// When it changed.
    sequence: u64,
    /// When it last changed so that agents must know soon.
    urgent: u64,
    steering: Steering,
}

/// A message that was encoded.
#[derive(Debug)]
struct EncodedMessage {
    changes: Changes,
    /// The changes after this sequence, and up to that one.
    since: Option<u64>,
    sequence: u64,
    at: Timestamp,
    frame: Bytes,
}

impl Table {
    /// An empty table.
    pub fn new() -> Self {
        Self {
            // An agent that has acknowledged 0 has applied nothing.
            inner: Mutex::new(Inner {
                sequence: 1,
                ..Inner::default()
            }),
            changed: watch::Sender::new(1),
        }
    }

    /// Puts a decision in force. An older one than is held is dropped: a stream
    /// never sees a version decrease.
    pub fn publish(&self, name: &BackendName, breaker: &Breaker, policy: &BreakerPolicy) {
        let mut inner = self.lock();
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
        // The first streams send it while the others are woken.
        drop(inner);
        self.changed.send_replace(sequence);
    }

    /// As [`publish`](Self::publish), for a service.
    pub fn publish_service(&self, name: &ServiceName, steering: &Steering) {
        let mut inner = self.lock();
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

    /// Publishes all findings of health checks about a backend.
    pub fn publish_health(&self, name: &BackendName, health: v1::BackendHealth) {
        let mut inner = self.lock();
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

    /// The version in force of a backend's decision.
    pub fn version(&self, name: &BackendName) -> Option<Version> {
        let inner = self.lock();
        inner.entries.get(name).map(|held| held.breaker.version)
    }

    /// Whether a backend's decision of this version, or a newer one of its epoch, is in force.
    pub fn has(&self, name: &str, version: Version) -> bool {
        let inner = self.lock();
        let held = inner.entries.get(name);
        held.is_some_and(|held| held.breaker.version.includes(version))
    }

    /// As [`has`](Self::has), for a service.
    pub fn has_service(&self, name: &str, version: Version) -> bool {
        let inner = self.lock();
        let held = inner.services.get(name);
        held.is_some_and(|held| held.steering.version.includes(version))
    }

    /// No other region can serve: the decision in force was made by the policy for that.
    pub fn is_alone(&self, name: &BackendName) -> bool {
        let inner = self.lock();
        let held = inner.entries.get(name);
        held.is_some_and(|held| held.policy.is_alone)
    }

    /// Reads a backend's decision, and the policy that it was made by.
    pub(crate) fn read<T>(
        &self,
        name: &BackendName,
        read: impl FnOnce(&Breaker, &BreakerPolicy) -> T,
    ) -> Option<T> {
        self.lock()
            .entries
            .get(name)
            .map(|held| read(&held.breaker, &held.policy))
    }

    /// A service's decision.
    pub(crate) fn steering(&self, name: &ServiceName) -> Option<Steering> {
        self.lock()
            .services
            .get(name)
            .map(|held| held.steering.clone())
    }

    /// The newest sequence, and the services about which a decision has changed after `since`.
    pub(crate) fn changed_services(&self, since: u64) -> (u64, Vec<String>) {
        let inner = self.lock();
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

    /// As [`version`](Self::version), for a service.
    pub fn service_version(&self, name: &ServiceName) -> Option<Version> {
        let inner = self.lock();
        let held = inner.services.get(name);
        held.map(|held| held.steering.version)
    }

    /// Keeps only these services.
    pub fn retain_services(&self, keep: impl Fn(&ServiceName) -> bool) {
        let mut inner = self.lock();
        inner.services.retain(|name, _| keep(name));
        let gone = |changed: &Changed| matches!(changed, Changed::Service(name) if !keep(name));
        inner.changes.retain(|_, changed| !gone(changed));
    }

    /// Keeps only these backends.
    pub fn retain(&self, keep: impl Fn(&BackendName) -> bool) {
        let mut inner = self.lock();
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

    /// Publishes whether the store is out of reach.
    pub fn set_store_unavailable(&self, unavailable: bool) {
        let mut inner = self.lock();
        if inner.store_unavailable != unavailable {
            inner.store_unavailable = unavailable;
            let sequence = inner.advance(Urgency::Now);
            self.changed.send_replace(sequence);
        }
    }

    /// Such changes after `told`, encoded, and how far the stream is told then; everything for
    /// `None`. `None` if nothing changed.
    pub fn news(
        &self,
        told: Option<Position>,
        changes: Changes,
        now: Timestamp,
    ) -> Option<(Bytes, Position)> {
        let mut inner = self.lock();
        let newest = inner.newest();
        let (changes, newly_told) = match (told, changes) {
            // Figures that it lacks follow later.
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

    /// Wakes when something changed that agents must know at once.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// The newest sequence.
    pub fn sequence(&self) -> u64 {
        self.lock().sequence
    }

    /// Time since a sequence was made, if it is recent.
    pub fn age(&self, sequence: u64) -> Option<Duration> {
        let inner = self.lock();
        let birth = inner.births.iter().find(|(s, _)| *s == sequence);
        birth.map(|(_, at)| at.elapsed())
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Default for Table {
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
            // It is no sign of a slow agent that it acts on it later.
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

    /// This changed in the newest sequence, and before in that one.
    fn change(&mut self, before: Option<u64>, what: Changed) {
        if let Some(before) = before {
            self.changes.remove(&before);
        }
        self.changes.insert(self.sequence, what);
    }
}

#[cfg(test)]
mod tests;
