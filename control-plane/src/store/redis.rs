//! The store that any number of replicas can share, backed by Redis or Valkey.
//!
//! Backends and services are hashed into 256 key groups, and one more group holds the fleet-wide
//! keys. Each group has its own hash tag, and a script touches only one group's keys and receives
//! them in `KEYS`, so the store also works on a Redis Cluster. No code outside this module knows
//! the key names.
//!
//! | key | contents | lifetime |
//! |---|---|---|
//! | `rm:{p017}:meta` | the group's clock and epoch | permanent |
//! | `rm:{p017}:records` | committed records and their versions | permanent |
//! | `rm:{p017}:events` | a stream of the group's recent events | see `EventsKept` |
//! | `rm:{p017}:counts` | the number of events for each backend and service | permanent |
//! | `rm:{fleet}:config`, `…:replicas`, `…:meta`, `…:events`, `…:counts` | the fleet file, the live replicas, and the fleet's own clock and events | as above |
//! | `rm:{fleet}:feed:NAME` | a stream of the replicas' statistics, or of their agents' reports | 8 s |
//! | `rm:{fleet}:usage` | each replica's usage of resources that the fleet shares | 3 s |
//! | `rm:{fleet}:identity` | the fleet identity | permanent |
//! | `rm:{fleet}:earlier` | earlier fleet files, by revision | only the most recent are kept |
//! | `rm:{fleet}:access` | revocations and used join tokens | permanent |
//! | `rm:{fleet}:journal` | a stream of the records that replicas merge | until replicas remove them |
//! | `rm:{fleet}:exchanges:REPLICA` | the number of times that replica has read the journal | 10 min |
//! | `rm:{…}:hints:DB` | a pub/sub channel for each group, named after the database because channels are global | |

mod check;
mod connection;
mod events;
mod faults;
mod feed;
mod identity;
mod journal;
mod link;
mod rejection;
mod scripts;
mod seen;
mod sentinel;
mod settings;
mod sync;
mod url;

use std::{fmt, sync::Arc};

use bytes::Bytes;
use fleet_rules::{BackendName, Steering, Version, ids::ServiceName};
use parking_lot::Mutex;
use rampmeter_api::store::UsageSnapshot;
use redis::ScriptInvocation;
use tokio::sync::broadcast;

use self::{
    connection::Connection,
    link::{Link, LinkEvents},
    scripts::Scripts,
    seen::SeenRecords,
};
use super::{
    About, AccessRecord, Answer, Commit, CommitService, ConfigRecord, Corrupt, EventPage,
    EventQuery, EventsKept, FILES_KEPT, FeedReply, FeedRequest, HINTS_KEPT, Hint, Hints, Identify,
    Identity, JournalReply, JournalRequest, OpenError, Presence, PutConfig, REPLICA_TTL, Record,
    ReplicaId, Store, StoreError, SyncReply, SyncRequest, codec, subject::Subject,
};

pub(crate) use self::settings::{Settings, Timeouts};

/// The number of key groups that backends and services are hashed into. This is enough to spread
/// over any Redis Cluster, and few enough to read them all when listing events.
const GROUPS: u16 = 256;

/// The pattern that matches the pub/sub channels for change notifications. A Redis ACL allows a
/// pattern subscription only if the ACL lists exactly that pattern, so the pattern is chosen to
/// equal the rule that operators would naturally write: `&rm:*`.
const CHANNELS: &str = "rm:*";

/// A group of backends and services whose keys share a Redis Cluster hash slot, or the group for
/// fleet-wide keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Group(u16);

impl Group {
    const FLEET: Self = Self(GROUPS);

    /// Returns the Redis key group that holds the data of a backend, a service or the fleet. Names
    /// are hashed with FNV-1a, because it gives the same result on every platform and in every
    /// version.
    fn of(about: &About) -> Self {
        if *about == About::Fleet {
            return Self::FLEET;
        }
        let step = |hash: u32, byte: u8| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
        let hash = about.as_str().bytes().fold(0x811c_9dc5, step);
        Self((hash % u32::from(GROUPS)) as u16)
    }

    fn all() -> impl Iterator<Item = Self> {
        (0..=GROUPS).map(Self)
    }

    fn key(self, noun: &str) -> String {
        format!("rm:{{{self}}}:{noun}")
    }
}

impl fmt::Display for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::FLEET => f.write_str("fleet"),
            Self(number) => write!(f, "p{number:03}"),
        }
    }
}

/// One replica's handle to a store in Redis.
pub struct RedisStore {
    replica: ReplicaId,
    link: Link,
    scripts: Arc<Scripts>,
    kept: EventsKept,
    /// The Redis database number, which is appended to every channel name because channels are
    /// shared between databases.
    db: i64,
    seen: Mutex<SeenRecords>,
    hinter: Arc<Hinter>,
}

impl RedisStore {
    /// Opens the store at `url` with the default settings.
    pub async fn open(url: &str, replica: ReplicaId) -> Result<Arc<Self>, OpenError> {
        Self::open_as(Settings::default(), EventsKept::default(), url, replica).await
    }

    /// Opens the store at `url`, which has one of these forms, with `rediss` for TLS:
    ///
    /// * `redis://[USER:PASSWORD@]HOST[:PORT][/DB]`
    /// * `redis+sentinel://[USER:PASSWORD@]HOST[:PORT],HOST[:PORT]/MASTER[/DB]`
    /// * `redis+cluster://[USER:PASSWORD@]HOST[:PORT],HOST[:PORT]`
    ///
    /// An unreachable Redis is not an error, because the store connects in the background. A server that
    /// responds but cannot be used is an error, because waiting will not fix it.
    pub(crate) async fn open_as(
        settings: Settings,
        kept: EventsKept,
        url: &str,
        replica: ReplicaId,
    ) -> Result<Arc<Self>, OpenError> {
        let target = url::parse(url, &settings)?;
        let db = target.db;
        let scripts = Arc::new(Scripts::new());
        let hinter = Arc::new(Hinter {
            suffix: format!(":hints:{db}"),
            hints: broadcast::channel(HINTS_KEPT).0,
            usage_hints: broadcast::channel(1).0,
        });
        let link = Link::open(target, settings, CHANNELS, scripts.clone(), hinter.clone()).await?;
        Ok(Arc::new(Self {
            replica,
            link,
            scripts,
            kept,
            db,
            seen: Mutex::default(),
            hinter,
        }))
    }

    fn channel(&self, group: Group) -> String {
        group.key(&format!("hints:{}", self.db))
    }

    async fn invoke<T: redis::FromRedisValue>(
        &self,
        call: ScriptInvocation<'_>,
    ) -> Result<T, StoreError> {
        let run =
            |mut connection: Connection| async move { call.invoke_async(&mut connection).await };
        self.link.run(run).await
    }

    async fn commit_record<S: Subject>(
        &self,
        name: S,
        expected: Option<Version>,
        next: S::Record,
        events: Vec<Bytes>,
    ) -> Result<Commit<S::Record>, StoreError> {
        let about = name.into();
        let group = Group::of(&about);
        let mut body = S::encode(&next);
        let expect = expected.unwrap_or_default();
        let replaced = self.seen.lock().known(&about).cloned();
        if let Some(replaced) = replaced.filter(|known| Some(known.version) == expected) {
            body.extend(S::unknown_fields(&replaced.body));
        }
        let mut call = self.scripts.commit.prepare_invoke();
        for noun in ["meta", "records", "events", "counts"] {
            call.key(group.key(noun));
        }
        self.seen
            .lock()
            .header(group, self.channel(group), &mut call);
        call.arg(self.replica.as_str()).arg(about.as_str());
        call.arg(expect.epoch).arg(expect.revision).arg(&body);
        call.arg(self.kept.in_words(&events));
        for event in &events {
            call.arg(&event[..]);
        }
        let answer: (String, u64, u64, Option<Vec<u8>>) = self.invoke(call).await?;
        let (outcome, epoch, revision, current) = answer;
        let version = Version { epoch, revision };
        match outcome.as_str() {
            "done" => {
                self.seen.lock().learn(&about, version, body);
                Ok(Commit::Done(version))
            }
            "lost" => self.lost::<S>(&about, version, current),
            _ => Err(StoreError::Repairing),
        }
    }

    fn lost<S: Subject>(
        &self,
        about: &About,
        version: Version,
        body: Option<Vec<u8>>,
    ) -> Result<Commit<S::Record>, StoreError> {
        // The store has lost data if its record is older than the one this replica has seen, or if
        // its epoch (the leading part of the version) has risen. In that case, fail the commit,
        // because a sync must first write back the records that this replica remembers.
        let seen = self.seen.lock().version(about);
        if seen.is_some_and(|seen| version < seen || version.epoch > seen.epoch) {
            return Err(StoreError::Repairing);
        }
        let Some(body) = body else {
            return Ok(Commit::Lost(None));
        };
        let record = S::decode(&body, version)
            .map_err(|reason| unreadable(Group::of(about), "records", about, &reason))?;
        self.seen.lock().learn(about, version, body);
        Ok(Commit::Lost(Some(Box::new(record))))
    }

    async fn append_events(&self, about: About, events: Vec<Bytes>) -> Result<(), StoreError> {
        let group = Group::of(&about);
        let hint = match about {
            About::Fleet => "e".to_owned(),
            About::Backend(_) | About::Service(_) => format!("b{about}"),
        };
        let mut call = self.scripts.append.key(group.key("events"));
        call.key(group.key("counts"));
        call.arg(self.channel(group)).arg(hint).arg(about.as_str());
        call.arg(self.kept.in_words(&events));
        for event in &events {
            call.arg(&event[..]);
        }
        self.invoke(call).await
    }

    async fn read_config(&self) -> Result<Option<ConfigRecord>, StoreError> {
        let mut get = redis::cmd("HGET");
        get.arg(Group::FLEET.key("config")).arg("body");
        let run = |mut connection| async move { get.query_async(&mut connection).await };
        let body: Option<Vec<u8>> = self.link.run(run).await?;
        body.as_deref().map(read_config).transpose()
    }

    async fn read_earlier(&self, revision: u64) -> Result<Option<ConfigRecord>, StoreError> {
        let mut get = redis::cmd("HGET");
        get.arg(Group::FLEET.key("earlier")).arg(revision);
        let run = |mut connection| async move { get.query_async(&mut connection).await };
        let body: Option<Vec<u8>> = self.link.run(run).await?;
        body.as_deref().map(read_config).transpose()
    }

    async fn write_config(
        &self,
        expected: u64,
        next: ConfigRecord,
        events: Vec<Bytes>,
    ) -> Result<PutConfig, StoreError> {
        let group = Group::FLEET;
        let mut call = self.scripts.config.key(group.key("config"));
        for noun in ["events", "earlier", "counts"] {
            call.key(group.key(noun));
        }
        call.arg(self.channel(group)).arg(expected);
        call.arg(next.revision).arg(codec::encode_config(&next));
        call.arg(self.kept.in_words(&events));
        call.arg(FILES_KEPT.0).arg(FILES_KEPT.1);
        for event in &events {
            call.arg(&event[..]);
        }
        let (outcome, current): (String, Option<Vec<u8>>) = self.invoke(call).await?;
        if outcome == "done" {
            return Ok(PutConfig::Done);
        }
        let current = current.as_deref().map(read_config).transpose()?;
        Ok(PutConfig::Lost(current.map(Box::new)))
    }

    async fn read_access(&self) -> Result<Option<AccessRecord>, StoreError> {
        let mut get = redis::cmd("HGET");
        get.arg(Group::FLEET.key("access")).arg("body");
        let run = |mut connection| async move { get.query_async(&mut connection).await };
        let body: Option<Vec<u8>> = self.link.run(run).await?;
        let read = |body: &Vec<u8>| {
            codec::decode_access(body)
                .map_err(|reason| unreadable(Group::FLEET, "access", "body", &reason).into())
        };
        body.as_ref().map(read).transpose()
    }

    async fn write_access(&self, expected: u64, next: AccessRecord) -> Result<bool, StoreError> {
        let mut call = self.scripts.access.key(Group::FLEET.key("access"));
        call.arg(expected).arg(next.revision);
        call.arg(codec::encode_access(&next));
        self.invoke(call).await
    }

    /// Writes `own` as this replica's entry in the fleet-wide Redis hash named `noun`, and returns
    /// the unexpired entries of the other replicas as (replica name, bytes) pairs.
    async fn share(&self, noun: &str, own: Vec<u8>) -> Result<Vec<(Vec<u8>, Vec<u8>)>, StoreError> {
        let group = Group::FLEET;
        let mut call = self.scripts.heartbeat.key(group.key("meta"));
        call.key(group.key(noun));
        call.arg(self.seen.lock().clock.as_millis());
        call.arg(self.replica.as_str());
        call.arg(REPLICA_TTL.as_millis() as u64);
        call.arg(own);
        let (now, live): (u64, Vec<Vec<u8>>) = self.invoke(call).await?;
        self.seen.lock().pass(now);
        let mut live = live.into_iter();
        Ok(std::iter::from_fn(|| live.next().zip(live.next())).collect())
    }

    async fn beat(&self, presence: Presence) -> Result<Vec<(ReplicaId, Presence)>, StoreError> {
        let own = codec::encode_presence(&presence);
        let live = self.share("replicas", own).await?;
        let mut replicas: Vec<_> = live.iter().filter_map(read_replica).collect();
        replicas.push((self.replica.clone(), presence));
        replicas.sort_by(|a, b| a.0.cmp(&b.0));
        Ok(replicas)
    }
}

/// Decodes one replica's presence record. An unreadable record, perhaps from a newer version, is
/// logged and skipped so that it does not hide the other replicas.
fn read_replica((name, bytes): &(Vec<u8>, Vec<u8>)) -> Option<(ReplicaId, Presence)> {
    let name = String::from_utf8_lossy(name);
    match codec::decode_presence(bytes) {
        Ok(presence) => Some((ReplicaId::new(&name), presence)),
        Err(error) => {
            tracing::warn!(replica = %name, %error, "cannot decode a replica's presence record");
            None
        }
    }
}

fn read_config(body: &[u8]) -> Result<ConfigRecord, StoreError> {
    codec::decode_config(body)
        .map_err(|reason| unreadable(Group::FLEET, "config", "body", &reason).into())
}

fn unreadable(
    group: Group,
    noun: &str,
    field: impl fmt::Display,
    reason: &impl fmt::Display,
) -> Corrupt {
    Corrupt {
        key: format!("{} field {field}", group.key(noun)),
        reason: reason.to_string(),
    }
}

/// Converts Redis pub/sub messages into change notifications (`Hint`).
struct Hinter {
    /// The name suffix of the pub/sub channels that belong to this store's Redis database. Messages
    /// on other channels are ignored.
    suffix: String,
    hints: broadcast::Sender<Hint>,
    usage_hints: broadcast::Sender<Hint>,
}

impl LinkEvents for Hinter {
    fn connected(&self) {
        let _ = self.hints.send(Hint::Everything);
    }

    fn message(&self, channel: &[u8], payload: &[u8]) {
        if !channel.ends_with(self.suffix.as_bytes()) {
            return;
        }
        let hint = match payload.split_first() {
            Some((b'b', name)) => std::str::from_utf8(name)
                .ok()
                .and_then(|name| About::parse(name).ok())
                .map(Hint::from),
            Some((b'c', _)) => Some(Hint::Config),
            Some((b'e', _)) => Some(Hint::Events),
            Some((b'*', _)) => Some(Hint::Everything),
            Some((b'u', _)) => return drop(self.usage_hints.send(Hint::Everything)),
            _ => None,
        };
        // Ignore a send error, which only means that nobody is subscribed to change notifications.
        let _ = hint.map(|hint| self.hints.send(hint));
    }
}

impl Store for RedisStore {
    fn sync(&self, request: SyncRequest) -> Answer<'_, SyncReply> {
        Box::pin(self.sync_groups(request))
    }

    fn commit(
        &self,
        backend: BackendName,
        expected: Option<Version>,
        next: Record,
        events: Vec<Bytes>,
    ) -> Answer<'_, Commit> {
        Box::pin(self.commit_record(backend, expected, next, events))
    }

    fn commit_service(
        &self,
        service: ServiceName,
        expected: Option<Version>,
        next: Steering,
        events: Vec<Bytes>,
    ) -> Answer<'_, CommitService> {
        Box::pin(self.commit_record(service, expected, next, events))
    }

    fn append(&self, about: About, events: Vec<Bytes>) -> Answer<'_, ()> {
        Box::pin(self.append_events(about, events))
    }

    fn events(&self, query: EventQuery) -> Answer<'_, EventPage> {
        Box::pin(self.list_events(query))
    }

    fn config(&self) -> Answer<'_, Option<ConfigRecord>> {
        Box::pin(self.read_config())
    }

    fn put_config(
        &self,
        expected: u64,
        next: ConfigRecord,
        events: Vec<Bytes>,
    ) -> Answer<'_, PutConfig> {
        Box::pin(self.write_config(expected, next, events))
    }

    fn access(&self) -> Answer<'_, Option<AccessRecord>> {
        Box::pin(self.read_access())
    }

    fn put_access(&self, expected: u64, next: AccessRecord) -> Answer<'_, bool> {
        Box::pin(self.write_access(expected, next))
    }

    fn earlier_config(&self, revision: u64) -> Answer<'_, Option<ConfigRecord>> {
        Box::pin(self.read_earlier(revision))
    }

    fn heartbeat(&self, presence: Presence) -> Answer<'_, Vec<(ReplicaId, Presence)>> {
        Box::pin(self.beat(presence))
    }

    fn feed(&self, request: FeedRequest) -> Answer<'_, FeedReply> {
        Box::pin(self.exchange_feed(request))
    }

    fn is_shared(&self) -> bool {
        true
    }

    fn share_usage(&self, own: UsageSnapshot) -> Answer<'_, Vec<(ReplicaId, UsageSnapshot)>> {
        Box::pin(async move {
            let live = self.share("usage", codec::encode_usage(&own)).await?;
            // Skip a replica whose usage data cannot be decoded, as if it had shared no usage data.
            let all = live.iter().filter_map(|(name, bytes)| {
                let name = ReplicaId::new(str::from_utf8(name).ok()?);
                Some((name, codec::decode_usage(bytes).ok()?))
            });
            Ok(all.collect())
        })
    }

    fn hint_usage(&self) -> Answer<'_, ()> {
        let mut publish = redis::cmd("PUBLISH");
        publish.arg(self.channel(Group::FLEET)).arg("u");
        let run = |mut connection| async move { publish.exec_async(&mut connection).await };
        Box::pin(self.link.run(run))
    }

    fn usage_hints(&self) -> Hints {
        Hints(self.hinter.usage_hints.subscribe())
    }

    fn journal(&self, request: JournalRequest) -> Answer<'_, JournalReply> {
        Box::pin(self.exchange_journal(request))
    }

    fn is_durable(&self) -> Answer<'_, bool> {
        Box::pin(self.invoke(self.scripts.durable.key(Group::FLEET.key("access"))))
    }

    fn identify(&self, ask: Identify) -> Answer<'_, Option<Identity>> {
        Box::pin(self.ask_identity(ask))
    }

    fn hints(&self) -> Hints {
        Hints(self.hinter.hints.subscribe())
    }
}

#[cfg(test)]
mod tests;
