//! The store that the control plane's replicas share.
//!
//! Replicas have no leader and never talk to each other. Each one writes what it has observed,
//! reads what the others have observed, and commits decisions with compare-and-set. All
//! coordination goes through this interface, so it is kept small. Its two implementations pass the
//! same contract tests: `memory` (one process) and `redis` (any number of replicas). They give the
//! same guarantees, except that the in-memory data is lost when the process exits.
//!
//! The calling code may rely on the following:
//! * A [`Store`] is one replica's handle. It remembers the records that it has seen, and commits
//!   them again if the store loses them.
//! * The version of a backend's or service's record never decreases, whatever happens to the store.
//! * If several commits expect the same version, one wins and the others receive its record.
//! * Every call ends within its timeout, and fails fast while the store is unreachable.
//! * Calls are not retried internally, but those that affect decisions are safe to repeat. A commit
//!   that is repeated after a lost response is recognised.

mod access;
pub(crate) mod codec;
mod config;
mod diversions;
mod events;
mod feed;
mod files;
mod hints;
mod identity;
mod journal;
pub mod memory;
mod open;
mod presence;
pub mod redis;
mod subject;
#[cfg(test)]
mod testing;
mod views;

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use fleet_rules::{BackendName, Breaker, Steering, Timestamp, Version, ids::ServiceName};
use futures_util::future::BoxFuture;
use rampmeter_api::store::UsageSnapshot;

pub use self::presence::{AgentPresence, FileStanding, Presence};

pub use self::config::{Candidate, ConfigChange, ConfigRecord, PutConfig};

pub use self::open::{OpenError, StoreTls};

pub(crate) use self::files::StoreFiles;
pub use self::{
    access::{AccessRecord, JoinTokenUse, Revocation},
    diversions::DiversionView,
    events::{BadCursor, EventCursor, EventPage, EventQuery, EventsKept},
    feed::{FEED_KEPT, FeedItem, FeedPosition, FeedReply, FeedRequest},
    hints::{Hint, Hints},
    identity::{Identify, Identity},
    journal::{JournalEntry, JournalId, JournalReply, JournalRequest},
    subject::About,
    views::{CallerView, EndpointView, QuotaView, ReplicaView, ServiceView},
};

/// How long the statistics and the presence record that a replica writes stay valid. This covers
/// three writes at the normal interval.
pub const REPLICA_TTL: Duration = Duration::from_secs(3);

/// The timeout for a call to a nearby store. The timeout is short because decisions based on a
/// slower response would be out of date. For a distant store, the timeout is four round trips
/// instead.
pub const CALL_LIMIT: Duration = Duration::from_millis(300);

/// How long commits are rejected after the store has lost data, so that every live replica can first
/// write back the records that it remembers.
pub const REPAIR_GRACE: Duration = Duration::from_secs(1);

/// The highest valid version of a record. If an agent reports a decision with a higher version, the
/// decision is ignored. A version's epoch is the Unix time in milliseconds at which the store's
/// current history began, so a store that loses its data never reuses an epoch.
pub const MAX_VERSION: Version = Version {
    epoch: 1 << 48,
    revision: 1 << 40,
};

/// The default number of events kept for each backend and service, enough for a few dozen outages.
/// [`EventsKept`] can override it.
pub const EVENTS_KEPT: usize = 500;

/// The maximum number of events in one page. In a large fleet, an event with its evidence takes
/// several KiB.
pub const EVENTS_PAGE: usize = 1000;

/// Two limits on the earlier fleet files that are kept for viewing and reapplying: first their
/// number, then their total size in bytes. The size limit leaves room for the full number of
/// typical files, or for a few very large ones.
pub const FILES_KEPT: (usize, usize) = (32, 16 << 20);

/// The maximum number of change notifications buffered for a slow reader. On overflow, the reader
/// gets [`Hint::Everything`] instead.
pub const HINTS_KEPT: usize = 1024;

/// The future returned by a call to the store.
pub type Answer<'a, T> = BoxFuture<'a, Result<T, StoreError>>;

/// One replica's handle to the shared store.
///
/// Every call fails with [`StoreError::Unavailable`] while the store is unreachable, and no
/// fleet-wide decisions may be made during that time. If a response is lost, the write may or may
/// not have happened; the next sync shows which.
pub trait Store: Send + Sync {
    /// Reads committed records. This takes one round trip for each affected group of backends and
    /// services, and the round trips run concurrently.
    ///
    /// If the store turns out to have lost or changed its history, the sync starts a new epoch (the
    /// leading part of every version) and commits the records that this replica or its agents
    /// remember again.
    fn sync(&self, request: SyncRequest) -> Answer<'_, SyncReply>;

    /// Replaces a backend's record with `next` if its version is still `expected`
    /// ([`BackendState::version`]), and atomically appends `events`. The store assigns the new
    /// version, so `next.breaker.version` is ignored.
    ///
    /// Fails with [`StoreError::Repairing`] for [`REPAIR_GRACE`] after the store has lost data.
    ///
    /// Commit only actual changes, never just an initial closed breaker. Such a commit is
    /// unnecessary, because a missing record already means that the breaker has always been closed.
    /// It is also harmful, because after the first commit the store no longer restores the decision
    /// that agents hold.
    fn commit(
        &self,
        backend: BackendName,
        expected: Option<Version>,
        next: Record,
        events: Vec<Bytes>,
    ) -> Answer<'_, Commit>;

    /// Replaces a service's record with `next` if its version is still `expected`, and atomically
    /// appends `events`. The rules are those of [`Store::commit`].
    fn commit_service(
        &self,
        service: ServiceName,
        expected: Option<Version>,
        next: Steering,
        events: Vec<Bytes>,
    ) -> Answer<'_, CommitService>;

    /// Appends events without committing a change to any record. If the call is repeated after a
    /// lost response, the events may be listed twice with the same ID.
    fn append(&self, about: About, events: Vec<Bytes>) -> Answer<'_, ()>;

    /// Lists the events that match `query`, newest first.
    fn events(&self, query: EventQuery) -> Answer<'_, EventPage>;

    /// Returns the active configuration, or `None` if there is none yet.
    fn config(&self) -> Answer<'_, Option<ConfigRecord>>;

    /// Makes `next` the active configuration if the stored revision is still `expected` (0 if there
    /// is none), and atomically appends `events` about the fleet. `next.revision` must be higher
    /// than `expected`, unless only the candidate configuration changes.
    fn put_config(
        &self,
        expected: u64,
        next: ConfigRecord,
        events: Vec<Bytes>,
    ) -> Answer<'_, PutConfig>;

    /// Returns the record of revocations and join token uses, or `None` if there is none yet.
    fn access(&self) -> Answer<'_, Option<AccessRecord>>;

    /// Replaces the record of revocations with `next` if its revision is still `expected` (0 if
    /// there is none). Returns `false` if another change was stored first.
    fn put_access(&self, expected: u64, next: AccessRecord) -> Answer<'_, bool>;

    /// Returns an earlier fleet file by revision, or `None` if it is not kept (see [`FILES_KEPT`]).
    fn earlier_config(&self, revision: u64) -> Answer<'_, Option<ConfigRecord>>;

    /// Writes this replica's presence record, which expires after [`REPLICA_TTL`]. Returns the
    /// records of all live replicas, including this one, sorted by ID.
    fn heartbeat(&self, presence: Presence) -> Answer<'_, Vec<(ReplicaId, Presence)>>;

    /// Appends this replica's entries to a feed, and reads the next entries of the other replicas.
    /// Entries expire after [`FEED_KEPT`].
    fn feed(&self, request: FeedRequest) -> Answer<'_, FeedReply>;

    /// Returns whether other replicas can use this store.
    fn is_shared(&self) -> bool;

    /// Writes how much this replica's agents use of fleet-wide limits such as quotas, and
    /// atomically reads the usage of all other replicas. The entries expire after [`REPLICA_TTL`].
    fn share_usage(&self, own: UsageSnapshot) -> Answer<'_, Vec<(ReplicaId, UsageSnapshot)>>;

    /// Tells all replicas to read the usage at once, through [`Store::usage_hints`].
    fn hint_usage(&self) -> Answer<'_, ()>;

    /// Subscribes to the notifications of [`Store::hint_usage`], each of which is a [`Hint::Everything`].
    fn usage_hints(&self) -> Hints;

    /// Atomically removes entries from the journal, appends new ones and reads the next unread
    /// entries.
    fn journal(&self, request: JournalRequest) -> Answer<'_, JournalReply>;

    /// Returns whether the store reports that its data survives a restart.
    fn is_durable(&self) -> Answer<'_, bool>;

    /// Returns the fleet identity, or `None` if it has not been decided yet.
    fn identify(&self, ask: Identify) -> Answer<'_, Option<Identity>>;

    /// Subscribes to notifications of changes made by any replica. Notifications may be lost and
    /// only indicate that a sync is worthwhile; the sync returns the authoritative state.
    fn hints(&self) -> Hints;
}

/// An error from the store, classified by how the calling code should react.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The store is down, slow or unreachable. Make no decisions, and try again soon.
    #[error("the store is unavailable: {0}")]
    Unavailable(String),
    /// The store has lost data that replicas are still restoring. Sync, then decide again.
    #[error("the store lost data and is being restored")]
    Repairing,
    /// The server responds but cannot be used as a store, for example because of wrong credentials.
    /// An operator must intervene.
    #[error("{0}")]
    Wrong(String),
    /// Stored data cannot be decoded. An operator must intervene.
    #[error(transparent)]
    Corrupt(#[from] Corrupt),
}

/// The error for stored bytes that cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the store's {key} cannot be read: {reason}")]
pub struct Corrupt {
    /// The key, and the field within it, that holds the unreadable data.
    pub key: String,
    /// The reason why decoding failed.
    pub reason: String,
}

/// The name of a control plane replica, which is unique for each start of a process.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaId(Arc<str>);

impl ReplicaId {
    /// Creates a replica ID from its name.
    pub fn new(name: &str) -> Self {
        Self(name.into())
    }

    /// Returns the replica's name.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The records that a replica wants to read, and those that it offers in case the store has lost them.
#[derive(Debug, Clone, Default)]
pub struct SyncRequest {
    /// The backends to read in addition to those in `held`.
    pub read: Vec<BackendName>,
    /// The decisions about backends, with their versions, that agents already held when they
    /// connected. The store restores each decision that is newer than anything in the store's own
    /// history.
    pub held: Vec<(BackendName, Record)>,
    /// The services to read in addition to those in `held_services`.
    pub services: Vec<ServiceName>,
    /// The decisions about services that agents reported. The store restores them by the same rule
    /// as the backend decisions in `held`.
    pub held_services: Vec<(ServiceName, Steering)>,
    /// The versions of decisions that agents hold but that must not be restored. The store raises
    /// the versions of its own records above these, because an agent never accepts a decision with
    /// a lower version than the one it holds.
    pub outdo: Vec<(About, Version)>,
}

impl SyncRequest {
    /// Returns whether the request neither reads nor writes anything.
    pub fn is_empty(&self) -> bool {
        let backends = self.read.is_empty() && self.held.is_empty();
        let services = self.services.is_empty() && self.held_services.is_empty();
        backends && services && self.outdo.is_empty()
    }
}

/// The result of a sync with the store.
#[derive(Debug, Clone, Default)]
pub struct SyncReply {
    /// The current time on the store's clock, which never goes backwards.
    pub now: Timestamp,
    /// The state of each requested backend, sorted by name.
    pub backends: Vec<BackendState>,
    /// The state of each requested service, sorted by name.
    pub services: Vec<ServiceState>,
    /// The stored values that could not be decoded and were treated as missing.
    pub corrupt: Vec<Corrupt>,
}

/// The stored state of one backend.
pub type BackendState = Current<BackendName, Record>;

/// The stored state of one service.
pub type ServiceState = Current<ServiceName, Steering>;

/// The stored state of one backend or service.
#[derive(Debug, Clone)]
pub struct Current<N, R> {
    /// The name of the backend or service.
    pub name: N,
    /// The store's current epoch, which the next commit will use as the leading part of the
    /// record's version. A new epoch starts when the store loses data.
    pub epoch: u64,
    /// The current version of the record, which the next commit must pass as `expected`.
    pub version: Option<Version>,
    /// The committed record, or `None` if there is none or it could not be decoded.
    pub record: Option<R>,
}

/// The decision about one backend as committed to the store: its breaker's state and most recent
/// transition.
#[derive(Debug, Clone, PartialEq)]
pub struct Record {
    /// The state of the backend's breaker.
    pub breaker: Breaker,
    /// The encoded event for the breaker's most recent fleet-wide transition, or empty if there was
    /// none.
    pub last_transition: Bytes,
}

/// The result of a compare-and-set commit.
#[derive(Debug, Clone, PartialEq)]
pub enum Commit<R = Record> {
    /// The record was stored with this version.
    Done(Version),
    /// The record was not stored, because another commit was stored first. Contains the current
    /// record.
    Lost(Option<Box<R>>),
}

/// The result of committing a service's record.
pub type CommitService = Commit<Steering>;

/// Returns whether `version` is within the range that a stored record can have.
pub(crate) fn plausible(version: Version) -> bool {
    (1..=MAX_VERSION.epoch).contains(&version.epoch)
        && (1..=MAX_VERSION.revision).contains(&version.revision)
}
