//! A store that does not respond for a period of time.

use std::{ops::Range, time::Duration};

use bytes::Bytes;
use control_plane::store::{
    About, AccessRecord, Answer, Commit, CommitService, ConfigRecord, EventPage, EventQuery,
    FeedReply, FeedRequest, Hints, Identify, Identity, JournalReply, JournalRequest, Presence,
    PutConfig, Record, ReplicaId, Store, StoreError, SyncReply, SyncRequest, memory::MemoryStore,
};
use fleet_rules::{BackendName, Steering, Version, ids::ServiceName};
use rampmeter_api::store::UsageSnapshot;

use crate::model::Clock;

/// The timeout of a store call, which matches the control plane's timeout for Redis.
const TIMEOUT: Duration = Duration::from_millis(300);

pub(super) struct Hanging {
    pub(super) store: MemoryStore,
    pub(super) clock: Clock,
    pub(super) during: Range<f64>,
}

macro_rules! unless_it_hangs {
    ($($call:ident($($name:ident: $type:ty),*) -> $answer:ty;)*) => {$(
        fn $call(&self, $($name: $type),*) -> Answer<'_, $answer> {
            if !self.during.contains(&self.clock.now()) {
                return self.store.$call($($name),*);
            }
            Box::pin(async {
                tokio::time::sleep(TIMEOUT).await;
                Err(StoreError::Unavailable("it hangs".to_owned()))
            })
        }
    )*};
}

impl Store for Hanging {
    unless_it_hangs! {
        sync(request: SyncRequest) -> SyncReply;
        commit(name: BackendName, on: Option<Version>, next: Record, events: Vec<Bytes>) -> Commit;
        commit_service(name: ServiceName, on: Option<Version>, next: Steering, events: Vec<Bytes>) -> CommitService;
        append(about: About, events: Vec<Bytes>) -> ();
        events(query: EventQuery) -> EventPage;
        config() -> Option<ConfigRecord>;
        put_config(on: u64, next: ConfigRecord, events: Vec<Bytes>) -> PutConfig;
        heartbeat(presence: Presence) -> Vec<(ReplicaId, Presence)>;
        share_usage(own: UsageSnapshot) -> Vec<(ReplicaId, UsageSnapshot)>;
        hint_usage() -> ();
        feed(request: FeedRequest) -> FeedReply;
        journal(request: JournalRequest) -> JournalReply;
        access() -> Option<AccessRecord>;
        put_access(on: u64, next: AccessRecord) -> bool;
        earlier_config(revision: u64) -> Option<ConfigRecord>;
        is_durable() -> bool;
        identify(ask: Identify) -> Option<Identity>;
    }

    fn is_shared(&self) -> bool {
        true
    }

    fn usage_hints(&self) -> Hints {
        self.store.usage_hints()
    }

    fn hints(&self) -> Hints {
        self.store.hints()
    }
}
