//! A store that tests can make unavailable, either completely or for some operations.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use control_plane::store::{
    About, AccessRecord, Answer, Commit, CommitService, ConfigRecord, EventPage, EventQuery,
    FeedReply, FeedRequest, Hints, Identify, Identity, JournalReply, JournalRequest, Presence,
    PutConfig, Record, ReplicaId, Store, StoreError, SyncReply, SyncRequest, memory::MemoryStore,
};
use fleet_rules::{BackendName, Steering, ids::ServiceName};
use rampmeter_api::store::UsageSnapshot;
use tokio::sync::watch;

/// A store that can be switched off.
pub(crate) struct Switched {
    pub(crate) on: AtomicBool,
    /// Whether reading a page of events times out.
    pub(crate) slow_pages: AtomicBool,
    /// Whether reads still succeed while the store is switched off.
    pub(crate) reads: AtomicBool,
    /// Whether change notifications are suppressed. Set this before starting a replica.
    pub(crate) silent: AtomicBool,
    /// The names whose commits are waiting, or `None` if commits pass. Of services, only drains wait.
    pub(crate) held: watch::Sender<Option<BTreeSet<String>>>,
    /// The service whose drains cannot be committed.
    pub(crate) refused: OnceLock<&'static str>,
    inner: MemoryStore,
}

impl Switched {
    pub(crate) fn new(inner: MemoryStore) -> Arc<Self> {
        Arc::new(Self {
            on: AtomicBool::new(true),
            slow_pages: AtomicBool::new(false),
            reads: AtomicBool::new(false),
            silent: AtomicBool::new(false),
            held: watch::Sender::new(None),
            refused: OnceLock::new(),
            inner,
        })
    }

    async fn pass(&self, name: &str) {
        self.held.send_modify(|held| {
            if let Some(held) = held {
                held.insert(name.to_owned());
            }
        });
        let mut held = self.held.subscribe();
        held.wait_for(Option::is_none).await.expect("it is kept");
    }

    fn when_on<'a, T: Send + 'a>(&'a self, answer: Answer<'a, T>) -> Answer<'a, T> {
        if self.on.load(Ordering::SeqCst) {
            answer
        } else {
            Box::pin(async { Err(StoreError::Unavailable("switched off".to_owned())) })
        }
    }
}

impl Store for Switched {
    fn sync(&self, request: SyncRequest) -> Answer<'_, SyncReply> {
        self.when_on(self.inner.sync(request))
    }

    fn commit(
        &self,
        backend: BackendName,
        expected: Option<fleet_rules::Version>,
        next: Record,
        events: Vec<Bytes>,
    ) -> Answer<'_, Commit> {
        self.when_on(Box::pin(async move {
            self.pass(backend.as_str()).await;
            self.inner.commit(backend, expected, next, events).await
        }))
    }

    fn commit_service(
        &self,
        service: ServiceName,
        expected: Option<fleet_rules::Version>,
        next: Steering,
        events: Vec<Bytes>,
    ) -> Answer<'_, CommitService> {
        self.when_on(Box::pin(async move {
            if !next.drains.is_empty() {
                self.pass(service.as_str()).await;
                if self.refused.get() == Some(&service.as_str()) {
                    return Err(StoreError::Unavailable("refused".to_owned()));
                }
            }
            self.inner
                .commit_service(service, expected, next, events)
                .await
        }))
    }

    fn append(&self, about: About, events: Vec<Bytes>) -> Answer<'_, ()> {
        self.when_on(self.inner.append(about, events))
    }

    fn events(&self, query: EventQuery) -> Answer<'_, EventPage> {
        if self.slow_pages.load(Ordering::SeqCst) {
            return Box::pin(async { Err(StoreError::Unavailable("too late".to_owned())) });
        }
        self.when_on(self.inner.events(query))
    }

    fn config(&self) -> Answer<'_, Option<ConfigRecord>> {
        if self.reads.load(Ordering::SeqCst) {
            self.inner.config()
        } else {
            self.when_on(self.inner.config())
        }
    }

    fn put_config(
        &self,
        expected: u64,
        next: ConfigRecord,
        events: Vec<Bytes>,
    ) -> Answer<'_, PutConfig> {
        self.when_on(self.inner.put_config(expected, next, events))
    }

    fn earlier_config(&self, revision: u64) -> Answer<'_, Option<ConfigRecord>> {
        self.when_on(self.inner.earlier_config(revision))
    }

    fn heartbeat(&self, presence: Presence) -> Answer<'_, Vec<(ReplicaId, Presence)>> {
        self.when_on(self.inner.heartbeat(presence))
    }

    fn identify(&self, ask: Identify) -> Answer<'_, Option<Identity>> {
        if self.reads.load(Ordering::SeqCst) {
            self.inner.identify(ask)
        } else {
            self.when_on(self.inner.identify(ask))
        }
    }

    fn access(&self) -> Answer<'_, Option<AccessRecord>> {
        self.inner.access()
    }

    fn put_access(&self, expected: u64, next: AccessRecord) -> Answer<'_, bool> {
        self.inner.put_access(expected, next)
    }

    fn feed(&self, request: FeedRequest) -> Answer<'_, FeedReply> {
        self.when_on(self.inner.feed(request))
    }

    fn is_shared(&self) -> bool {
        self.inner.is_shared()
    }

    fn share_usage(&self, own: UsageSnapshot) -> Answer<'_, Vec<(ReplicaId, UsageSnapshot)>> {
        self.inner.share_usage(own)
    }

    fn hint_usage(&self) -> Answer<'_, ()> {
        self.inner.hint_usage()
    }

    fn usage_hints(&self) -> Hints {
        self.inner.usage_hints()
    }

    fn journal(&self, request: JournalRequest) -> Answer<'_, JournalReply> {
        self.inner.journal(request)
    }

    fn is_durable(&self) -> Answer<'_, bool> {
        self.inner.is_durable()
    }

    fn hints(&self) -> Hints {
        if self.silent.load(Ordering::SeqCst) {
            MemoryStore::new(ReplicaId::new("nobody")).hints()
        } else {
            self.inner.hints()
        }
    }
}
