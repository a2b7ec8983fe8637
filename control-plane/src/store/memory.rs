//! The in-process store, which is the default and is also used by tests.
//!
//! The data is lost when the process exits, so a restart looks like a store that has lost
//! everything. Every record's version begins with an epoch, a number that is taken from the start
//! time and is therefore higher after each restart. The decisions that agents still hold are
//! restored with versions in the new epoch.

pub(crate) mod failover;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use fleet_rules::{BackendName, Steering, Timestamp, Version, ids::ServiceName};
use parking_lot::Mutex;
use rampmeter_api::store::UsageSnapshot;
use tokio::{sync::broadcast, time::Instant};

use super::{
    About, AccessRecord, Answer, Commit, CommitService, ConfigRecord, Current, EventCursor,
    EventPage, EventQuery, EventsKept, FILES_KEPT, FeedReply, FeedRequest, HINTS_KEPT, Hint, Hints,
    Identify, Identity, JournalReply, JournalRequest, Presence, PutConfig, REPLICA_TTL, Record,
    ReplicaId, Store, SyncReply, SyncRequest, events::KeptEvent, feed::MemoryFeed,
    identity::IdentityVotes, journal::MemoryJournal, plausible, subject::Subject,
};

/// The maximum number of events kept in memory across all backends. At about 1 KiB each, they take
/// at most 100 MiB.
const ALL_EVENTS: usize = 100_000;

/// One replica's handle to a store in this process.
#[derive(Clone)]
pub struct MemoryStore {
    replica: ReplicaId,
    shared: Arc<Shared>,
}

struct Shared {
    start: Instant,
    start_unix: Duration,
    state: Mutex<State>,
    hints: broadcast::Sender<Hint>,
    usage_hints: broadcast::Sender<Hint>,
}

#[derive(Clone, Default)]
struct State {
    epoch: u64,
    backends: Table<BackendName>,
    services: Table<ServiceName>,
    replicas: BTreeMap<ReplicaId, (Timestamp, Presence)>,
    /// Whether a second replica has got a handle.
    is_shared: bool,
    feeds: BTreeMap<&'static str, MemoryFeed>,
    usage: BTreeMap<ReplicaId, (Timestamp, UsageSnapshot)>,
    config: Option<ConfigRecord>,
    access: Option<AccessRecord>,
    /// Earlier revisions of the configuration, newest first.
    earlier: VecDeque<ConfigRecord>,
    identity: IdentityVotes,
    journal: MemoryJournal,
    events: VecDeque<KeptEvent>,
    /// An upper bound on the number of stored events for each backend, each service and the fleet.
    event_counts: BTreeMap<About, usize>,
    kept: EventsKept,
    appended: u64,
}

/// The committed records of all backends, or of all services.
#[derive(Clone)]
struct Table<S: Subject> {
    records: BTreeMap<S, StoredRecord<S::Record>>,
}

#[derive(Clone)]
struct StoredRecord<R> {
    record: R,
    /// The replica that committed the record, or `None` if the record was restored from an agent's
    /// copy.
    by: Option<ReplicaId>,
    /// The version that the record had before the store's current epoch (its current stretch of
    /// unbroken history). An agent's copy replaces the record only if the copy is newer than this
    /// version. The first commit in the current epoch sets this to `None`.
    origin: Option<Version>,
}

impl MemoryStore {
    /// Creates an empty store with the default event retention.
    pub fn new(replica: ReplicaId) -> Self {
        Self::keeping(EventsKept::default(), replica)
    }

    /// Creates an empty store with the given event retention.
    pub fn keeping(kept: EventsKept, replica: ReplicaId) -> Self {
        let start_unix = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        Self::starting_at(start_unix, kept, replica)
    }

    /// Creates an empty store whose clock starts at the given Unix time.
    pub(crate) fn starting_at(start_unix: Duration, kept: EventsKept, replica: ReplicaId) -> Self {
        let state = State {
            epoch: start_unix.as_millis().max(1) as u64,
            kept,
            ..State::default()
        };
        let shared = Shared {
            start: Instant::now(),
            start_unix,
            state: Mutex::new(state),
            hints: broadcast::channel(HINTS_KEPT).0,
            usage_hints: broadcast::channel(1).0,
        };
        Self {
            replica,
            shared: Arc::new(shared),
        }
    }

    /// Returns a handle to the same store for another replica.
    pub fn join(&self, replica: ReplicaId) -> Self {
        self.shared.state.lock().is_shared = true;
        Self {
            replica,
            shared: self.shared.clone(),
        }
    }

    /// Returns the current epoch.
    pub(crate) fn epoch(&self) -> u64 {
        self.shared.state.lock().epoch
    }

    /// Removes all events, and returns those of each subject, oldest first.
    pub(crate) fn take_events(&self) -> BTreeMap<About, Vec<Bytes>> {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for event in self.shared.state.lock().events.drain(..) {
            all.entry(event.about).or_default().push(event.bytes);
        }
        all
    }

    fn now(&self) -> Timestamp {
        let unix = self.shared.start_unix + self.shared.start.elapsed();
        Timestamp::from_millis(unix.as_millis() as u64)
    }

    fn hint(&self, hint: Hint) {
        // Ignore a send error, which only means that nobody is subscribed to change notifications.
        let _ = self.shared.hints.send(hint);
    }

    fn commit_record<S: Tabled>(
        &self,
        name: S,
        expected: Option<Version>,
        mut next: S::Record,
        events: Vec<Bytes>,
    ) -> Commit<S::Record> {
        let mut state = self.shared.state.lock();
        let version = state.version(expected.map_or(0, |version| version.revision) + 1);
        S::set_version(&mut next, version);
        let table = S::table(&mut state);
        let current = table.records.get(&name);
        if current.is_some_and(|c| c.by.as_ref() == Some(&self.replica) && c.record == next) {
            return Commit::Done(version);
        }
        if table.version(&name) != expected {
            return Commit::Lost(current.map(|c| Box::new(c.record.clone())));
        }
        let kept = StoredRecord {
            record: next,
            by: Some(self.replica.clone()),
            origin: None,
        };
        table.records.insert(name.clone(), kept);
        let about: About = name.into();
        state.append(self.now(), &about, events);
        self.hint(about.into());
        Commit::Done(version)
    }
}

/// A kind of name (backend or service) that has its own table in [`State`].
trait Tabled: Subject {
    fn table(state: &mut State) -> &mut Table<Self>;
}

impl Tabled for BackendName {
    fn table(state: &mut State) -> &mut Table<Self> {
        &mut state.backends
    }
}

impl Tabled for ServiceName {
    fn table(state: &mut State) -> &mut Table<Self> {
        &mut state.services
    }
}

impl<S: Subject> Default for Table<S> {
    fn default() -> Self {
        Self {
            records: BTreeMap::new(),
        }
    }
}

impl<S: Subject> Table<S> {
    fn version(&self, name: &S) -> Option<Version> {
        let kept = self.records.get(name)?;
        Some(S::version(&kept.record))
    }

    fn start_epoch(&mut self, epoch: u64) {
        for kept in self.records.values_mut() {
            let version = S::version(&kept.record);
            kept.origin = Some(version);
            S::set_version(&mut kept.record, Version { epoch, ..version });
        }
    }

    fn current(&self, name: S, epoch: u64) -> Current<S, S::Record> {
        Current {
            epoch,
            version: self.version(&name),
            record: self.records.get(&name).map(|kept| kept.record.clone()),
            name,
        }
    }
}

impl State {
    /// Restores the records that agents hold (`held`) into the store, and adds their names to
    /// `asked` so that the sync reply includes those records. Returns the change notifications to
    /// send.
    fn adopt_all<S: Tabled>(&mut self, held: Vec<(S, S::Record)>, asked: &mut Vec<S>) -> Vec<Hint> {
        let adopt = |(name, held): (S, S::Record)| {
            asked.push(name.clone());
            self.adopt(name, held)
        };
        held.into_iter().filter_map(adopt).collect()
    }

    /// Restores an agent's copy of a backend's or service's record into the store, unless the store
    /// has a newer record. Returns a change notification if the copy was stored.
    fn adopt<S: Tabled>(&mut self, name: S, mut held: S::Record) -> Option<Hint> {
        let version = S::version(&held);
        if !plausible(version) {
            return None;
        }
        let current = S::table(self).version(&name);
        let behind = version.epoch >= self.epoch && Some(version) > current;
        if behind {
            self.start_epoch(version.epoch + 1);
        }
        let revision = match S::table(self).records.get(&name) {
            None => version.revision.max(1),
            Some(kept) if kept.origin.is_some_and(|origin| version > origin) => {
                let current = S::version(&kept.record);
                version.revision.max(current.revision + 1)
            }
            Some(_) => return None,
        };
        S::set_version(&mut held, self.version(revision));
        let kept = StoredRecord {
            record: held,
            by: None,
            origin: Some(version),
        };
        S::table(self).records.insert(name.clone(), kept);
        Some(if behind {
            Hint::Everything
        } else {
            name.into().into()
        })
    }

    /// Makes all stored versions higher than the versions in `held`, because agents hold those
    /// versions and never accept a lower one. If necessary, this raises the epoch (the leading part
    /// of every version) and returns a notification that everything has changed.
    fn outdo(&mut self, held: &[(About, Version)]) -> Option<Hint> {
        let held = held.iter().map(|(_, version)| *version);
        let ahead = held.filter(|version| plausible(*version) && version.epoch >= self.epoch);
        let highest = ahead.max()?;
        self.start_epoch(highest.epoch + 1);
        Some(Hint::Everything)
    }

    fn start_epoch(&mut self, epoch: u64) {
        self.epoch = epoch;
        self.backends.start_epoch(epoch);
        self.services.start_epoch(epoch);
    }

    /// Returns the current state of every backend or service in `asked`, sorted by name.
    fn read<S: Tabled>(&mut self, asked: Vec<S>) -> Vec<Current<S, S::Record>> {
        let epoch = self.epoch;
        let table = S::table(self);
        let names = BTreeSet::from_iter(asked).into_iter();
        names.map(|name| table.current(name, epoch)).collect()
    }

    fn version(&self, revision: u64) -> Version {
        Version {
            epoch: self.epoch,
            revision,
        }
    }

    fn keep(&mut self, replaced: Option<ConfigRecord>) {
        let Some(replaced) = replaced else { return };
        self.earlier.push_front(replaced);
        let (files, limit) = FILES_KEPT;
        let mut bytes = 0;
        let fits = |config: &ConfigRecord| {
            bytes += config.yaml.len();
            bytes <= limit
        };
        let fit = self.earlier.iter().take(files).map(fits);
        let fit = fit.take_while(|fits| *fits).count();
        self.earlier.truncate(fit);
    }

    fn append(&mut self, now: Timestamp, about: &About, events: Vec<Bytes>) {
        let added = events.len();
        for event in events {
            self.appended += 1;
            let cursor = EventCursor {
                millis: now.as_millis(),
                sequence: self.appended,
                group: 0,
            };
            let event = KeptEvent::new(cursor, about.clone(), event);
            self.events.push_back(event);
        }
        let excess = self.events.len().saturating_sub(ALL_EVENTS);
        self.events.drain(..excess);
        let oldest = self.kept.oldest(now);
        while self.events.front().is_some_and(|e| e.at.millis < oldest) {
            self.events.pop_front();
        }
        let count = self.event_counts.entry(about.clone()).or_default();
        *count += added;
        if self.kept.are_too_many(*count) {
            *count = self.kept.drop_old(&mut self.events, about);
        }
    }
}

impl Store for MemoryStore {
    fn sync(&self, request: SyncRequest) -> Answer<'_, SyncReply> {
        Box::pin(async move {
            let mut state = self.shared.state.lock();
            let now = self.now();
            let mut backends = request.read;
            let mut services = request.services;
            // Restore all records that agents hold before reading anything, because restoring one
            // may raise the epoch, which is the leading part of every record's version.
            let mut hints = state.adopt_all(request.held, &mut backends);
            hints.extend(state.adopt_all(request.held_services, &mut services));
            hints.extend(state.outdo(&request.outdo));
            for hint in hints {
                self.hint(hint);
            }
            Ok(SyncReply {
                now,
                backends: state.read(backends),
                services: state.read(services),
                corrupt: Vec::new(),
            })
        })
    }

    fn commit(
        &self,
        backend: BackendName,
        expected: Option<Version>,
        next: Record,
        events: Vec<Bytes>,
    ) -> Answer<'_, Commit> {
        Box::pin(async move { Ok(self.commit_record(backend, expected, next, events)) })
    }

    fn commit_service(
        &self,
        service: ServiceName,
        expected: Option<Version>,
        next: Steering,
        events: Vec<Bytes>,
    ) -> Answer<'_, CommitService> {
        Box::pin(async move { Ok(self.commit_record(service, expected, next, events)) })
    }

    fn append(&self, about: About, events: Vec<Bytes>) -> Answer<'_, ()> {
        Box::pin(async move {
            self.shared.state.lock().append(self.now(), &about, events);
            self.hint(about.into());
            Ok(())
        })
    }

    fn events(&self, query: EventQuery) -> Answer<'_, EventPage> {
        Box::pin(async move {
            let state = self.shared.state.lock();
            let oldest = state.kept.oldest(self.now());
            let older = |at: &EventCursor| {
                at.millis >= oldest && query.before.is_none_or(|before| *at < before)
            };
            let about = query.about();
            let wanted = |of: &About| about.as_ref().is_none_or(|about| of == about);
            let mut found = state
                .events
                .iter()
                .rev()
                .filter(|event| older(&event.at) && wanted(&event.about));
            let page: Vec<_> = found.by_ref().take(query.page_size()).collect();
            let next = page.last().map(|event| event.at);
            Ok(EventPage {
                events: page.iter().map(|event| event.bytes.clone()).collect(),
                next: next.filter(|_| found.next().is_some()),
            })
        })
    }

    fn config(&self) -> Answer<'_, Option<ConfigRecord>> {
        Box::pin(async move { Ok(self.shared.state.lock().config.clone()) })
    }

    fn put_config(
        &self,
        expected: u64,
        next: ConfigRecord,
        events: Vec<Bytes>,
    ) -> Answer<'_, PutConfig> {
        Box::pin(async move {
            let mut state = self.shared.state.lock();
            let current = state.config.as_ref();
            if current == Some(&next) {
                return Ok(PutConfig::Done);
            }
            if current.map_or(0, |config| config.revision) != expected {
                return Ok(PutConfig::Lost(current.cloned().map(Box::new)));
            }
            let revision = next.revision;
            let replaced = state.config.replace(next);
            state.keep(replaced.filter(|config| config.revision != revision));
            state.append(self.now(), &About::Fleet, events);
            self.hint(Hint::Config);
            Ok(PutConfig::Done)
        })
    }

    fn access(&self) -> Answer<'_, Option<AccessRecord>> {
        Box::pin(async move { Ok(self.shared.state.lock().access.clone()) })
    }

    fn put_access(&self, expected: u64, next: AccessRecord) -> Answer<'_, bool> {
        Box::pin(async move {
            let mut state = self.shared.state.lock();
            let is_first = state.access.as_ref().map_or(0, |a| a.revision) == expected;
            if is_first {
                state.access = Some(next);
            }
            Ok(is_first)
        })
    }

    fn earlier_config(&self, revision: u64) -> Answer<'_, Option<ConfigRecord>> {
        Box::pin(async move {
            let state = self.shared.state.lock();
            let mut earlier = state.earlier.iter();
            Ok(earlier.find(|c| c.revision == revision).cloned())
        })
    }

    fn heartbeat(&self, presence: Presence) -> Answer<'_, Vec<(ReplicaId, Presence)>> {
        Box::pin(async move {
            let mut state = self.shared.state.lock();
            let now = self.now();
            let mine = self.replica.clone();
            state.replicas.insert(mine, (now, presence));
            let oldest = now - REPLICA_TTL;
            state.replicas.retain(|_, (at, _)| *at >= oldest);
            let live = state.replicas.iter();
            Ok(live.map(|(id, (_, p))| (id.clone(), p.clone())).collect())
        })
    }

    fn feed(&self, request: FeedRequest) -> Answer<'_, FeedReply> {
        Box::pin(async move {
            let feeds = &mut self.shared.state.lock().feeds;
            let feed = feeds.entry(request.feed).or_default();
            Ok(feed.exchange(request, &self.replica, self.now()))
        })
    }

    fn is_shared(&self) -> bool {
        self.shared.state.lock().is_shared
    }

    fn share_usage(&self, own: UsageSnapshot) -> Answer<'_, Vec<(ReplicaId, UsageSnapshot)>> {
        Box::pin(async move {
            let all = &mut self.shared.state.lock().usage;
            let now = self.now();
            all.retain(|id, (at, _)| *id != self.replica && *at >= now - REPLICA_TTL);
            let others = all
                .iter()
                .map(|(id, (_, usage))| (id.clone(), usage.clone()))
                .collect();
            all.insert(self.replica.clone(), (now, own));
            Ok(others)
        })
    }

    fn hint_usage(&self) -> Answer<'_, ()> {
        Box::pin(async move {
            // Sending fails only if nobody listens.
            let _ = self.shared.usage_hints.send(Hint::Everything);
            Ok(())
        })
    }

    fn usage_hints(&self) -> Hints {
        Hints(self.shared.usage_hints.subscribe())
    }

    fn journal(&self, request: JournalRequest) -> Answer<'_, JournalReply> {
        Box::pin(async move { Ok(self.shared.state.lock().journal.exchange(request)) })
    }

    fn is_durable(&self) -> Answer<'_, bool> {
        Box::pin(async { Ok(false) })
    }

    fn identify(&self, ask: Identify) -> Answer<'_, Option<Identity>> {
        Box::pin(async move { Ok(self.shared.state.lock().identity.ask(&self.replica, ask)) })
    }

    fn hints(&self) -> Hints {
        Hints(self.shared.hints.subscribe())
    }
}

#[cfg(test)]
mod tests;
