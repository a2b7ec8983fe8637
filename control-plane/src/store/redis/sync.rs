//! Implements a sync with Redis, in which a replica reads committed records.
//!
//! The Redis keys are divided into groups, which are all queried concurrently. A sync normally
//! takes one round trip, plus a second one if the store has lost records that must be restored.

use std::collections::{BTreeMap, BTreeSet};

use fleet_rules::{BackendName, Timestamp, Version, ids::ServiceName};
use futures_util::future::try_join_all;
use redis::{ErrorKind, RedisError, RedisResult, ScriptInvocation, Value, from_redis_value};

use super::{Group, RedisStore, connection::Connection, unreadable};
use crate::store::{
    About, BackendState, Corrupt, Current, ServiceState, StoreError, SyncReply, SyncRequest,
    plausible, subject::Subject,
};

/// The part of a sync request that concerns one group of Redis keys, and is sent as one script
/// call.
#[derive(Default)]
struct GroupRequest {
    offers: Vec<OfferedRecord>,
    /// The backends and services to read.
    names: BTreeSet<About>,
}

/// A copy of a backend's or service's record that is sent to the store, so that the store can
/// restore the record if it was lost.
struct OfferedRecord {
    about: About,
    version: Version,
    body: Vec<u8>,
}

type GroupRequests = BTreeMap<Group, GroupRequest>;

/// The result of running the sync script on one group of Redis keys.
struct GroupReply {
    group: Group,
    now: u64,
    epoch: u64,
    records: Vec<RecordReply>,
}

/// What the sync script returned about one backend or service.
struct RecordReply {
    about: About,
    /// The version of the stored record, or zero if there is none.
    version: Version,
    /// The encoded record. This is `None` if there is no record or this replica already has this
    /// version.
    body: Option<Vec<u8>>,
    /// Whether the store has lost a record that this replica has seen, and needs it sent again.
    wanted: bool,
}

/// A sync reply that is being assembled from the separate replies for each group of Redis keys.
#[derive(Default)]
struct PartialReply {
    now: Timestamp,
    backends: BTreeMap<BackendName, BackendState>,
    services: BTreeMap<ServiceName, ServiceState>,
    corrupt: Vec<Corrupt>,
}

impl RedisStore {
    pub(super) async fn sync_groups(&self, request: SyncRequest) -> Result<SyncReply, StoreError> {
        let mut found = PartialReply {
            now: self.seen.lock().clock,
            ..PartialReply::default()
        };
        for (about, version) in request.outdo.iter().filter(|(_, v)| plausible(*v)) {
            // An agent holds a record version that the store's versions must overtake. Versions are
            // ordered by epoch first, so act as if this replica had seen the epoch after the
            // agent's: a store that is behind what a replica has seen starts a new, higher epoch.
            // Matching the agent's epoch would not be enough, because the agent's revision within
            // that epoch may be higher than the store's.
            self.seen.lock().enter(Group::of(about), version.epoch + 1);
        }
        let replies = self.ask(asks(request)).await?;
        let wanted = self.take_in(replies, &mut found);
        if !wanted.is_empty() {
            tracing::warn!(records = ?wanted, "restoring records that the store has lost");
            let replies = self.ask(self.offers(wanted)).await?;
            if !self.take_in(replies, &mut found).is_empty() {
                return Err(StoreError::Repairing);
            }
        }
        Ok(SyncReply {
            now: found.now,
            backends: found.backends.into_values().collect(),
            services: found.services.into_values().collect(),
            corrupt: found.corrupt,
        })
    }

    /// Runs the sync script on every group of Redis keys in `asks`. The calls are concurrent, so
    /// that together they take one round trip.
    async fn ask(&self, asks: GroupRequests) -> Result<Vec<GroupReply>, StoreError> {
        let calls: Vec<_> = asks
            .into_iter()
            .map(|(group, ask)| (group, self.invocation(group, ask)))
            .collect();
        let run = |connection: Connection| async move {
            let ask = |(group, call)| ask_group(connection.clone(), group, call);
            try_join_all(calls.into_iter().map(ask)).await
        };
        self.link.run(run).await
    }

    fn invocation(&self, group: Group, ask: GroupRequest) -> ScriptInvocation<'_> {
        let seen = self.seen.lock();
        let mut call = self.scripts.sync.prepare_invoke();
        for noun in ["meta", "records"] {
            call.key(group.key(noun));
        }
        seen.header(group, self.channel(group), &mut call);
        call.arg(ask.offers.len());
        for OfferedRecord {
            about,
            version,
            body,
        } in ask.offers
        {
            call.arg(about.as_str());
            call.arg(version.epoch).arg(version.revision).arg(body);
        }
        call.arg(ask.names.len());
        for about in ask.names {
            let version = seen.version(&about).unwrap_or_default();
            call.arg(about.as_str());
            call.arg(version.epoch).arg(version.revision);
        }
        call
    }

    fn offers(&self, wanted: Vec<About>) -> GroupRequests {
        let mut asks = GroupRequests::new();
        let seen = self.seen.lock();
        for about in wanted {
            let ask = asks.entry(Group::of(&about)).or_default();
            ask.names.insert(about.clone());
            let offer = seen.known(&about).map(|known| OfferedRecord {
                about,
                version: known.version,
                body: known.body.clone(),
            });
            ask.offers.extend(offer);
        }
        asks
    }

    /// Adds the records in `replies` to `found`, and returns the names of the records that the
    /// store has lost. This replica keeps its cached copy of each lost record until the record has
    /// been written back.
    fn take_in(&self, replies: Vec<GroupReply>, found: &mut PartialReply) -> Vec<About> {
        let mut wanted = Vec::new();
        for reply in replies {
            let mut seen = self.seen.lock();
            seen.pass(reply.now);
            seen.enter(reply.group, reply.epoch);
            found.now = seen.clock;
            drop(seen);
            for record in reply.records {
                if record.wanted {
                    wanted.push(record.about);
                    continue;
                }
                match record.about.clone() {
                    About::Backend(name) => {
                        let state = self.current(name.clone(), reply.epoch, record, found);
                        found.backends.extend(state.map(|state| (name, state)));
                    }
                    About::Service(name) => {
                        let state = self.current(name.clone(), reply.epoch, record, found);
                        found.services.extend(state.map(|state| (name, state)));
                    }
                    // The fleet itself has no record, so a sync never requests it.
                    About::Fleet => {}
                }
            }
        }
        wanted
    }

    fn current<S: Subject>(
        &self,
        name: S,
        epoch: u64,
        reply: RecordReply,
        found: &mut PartialReply,
    ) -> Option<Current<S, S::Record>> {
        let about = reply.about;
        if let Some(body) = reply.body {
            match S::decode(&body, reply.version) {
                Ok(_) => self.seen.lock().learn(&about, reply.version, body),
                Err(reason) => {
                    let is_later = reason.is_of_later_version();
                    let reason = if is_later {
                        format!(
                            "{reason}; the record may come from a later version of the control \
                             plane, so this replica leaves decisions about the record to \
                             replicas of that version"
                        )
                    } else {
                        reason.to_string()
                    };
                    let corrupt = unreadable(Group::of(&about), "records", &about, &reason);
                    found.corrupt.push(corrupt);
                    if is_later {
                        return None;
                    }
                }
            }
        }
        let exists = reply.version != Version::default();
        let mut current = Current {
            name,
            epoch,
            version: exists.then_some(reply.version),
            record: None,
        };
        // Prefer the cached record if it is at least as new, because this replica may have
        // committed after the reply was produced.
        let known = self.seen.lock().known(&about).cloned();
        if let Some(known) = known
            && Some(known.version) >= current.version
        {
            current.version = Some(known.version);
            current.record = S::decode(&known.body, known.version).ok();
        }
        Some(current)
    }
}

fn asks(request: SyncRequest) -> GroupRequests {
    let mut asks = GroupRequests::new();
    let backends = request.read.into_iter().map(About::Backend);
    for about in backends.chain(request.services.into_iter().map(About::Service)) {
        let ask = asks.entry(Group::of(&about)).or_default();
        ask.names.insert(about);
    }
    for (about, _) in request.outdo {
        asks.entry(Group::of(&about)).or_default();
    }
    for (name, held) in request.held {
        offer(&mut asks, name, &held);
    }
    for (name, held) in request.held_services {
        offer(&mut asks, name, &held);
    }
    asks
}

fn offer<S: Subject>(asks: &mut GroupRequests, name: S, held: &S::Record) {
    let about = name.into();
    let ask = asks.entry(Group::of(&about)).or_default();
    ask.names.insert(about.clone());
    let version = S::version(held);
    if plausible(version) {
        let body = S::encode(held);
        ask.offers.push(OfferedRecord {
            about,
            version,
            body,
        });
    }
}

async fn ask_group(
    mut connection: Connection,
    group: Group,
    call: ScriptInvocation<'_>,
) -> RedisResult<GroupReply> {
    group_reply(group, call.invoke_async(&mut connection).await?)
}

fn group_reply(group: Group, answer: Value) -> RedisResult<GroupReply> {
    let (now, epoch, records): (u64, u64, Vec<Value>) = from_redis_value(answer)?;
    let records = records.into_iter().map(record_reply);
    Ok(GroupReply {
        group,
        now,
        epoch,
        records: records.collect::<RedisResult<_>>()?,
    })
}

fn record_reply(answer: Value) -> RedisResult<RecordReply> {
    type Fields = (String, u64, u64, Option<Vec<u8>>, bool);
    let (name, epoch, revision, body, wanted): Fields = from_redis_value(answer)?;
    let about = About::parse(&name).map_err(|error| {
        let kind = ErrorKind::UnexpectedReturnType;
        RedisError::from((kind, "a record's name", error.to_string()))
    })?;
    Ok(RecordReply {
        about,
        version: Version { epoch, revision },
        body,
        wanted,
    })
}
