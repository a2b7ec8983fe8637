//! The store that several replicas share, with its distance and its faults.
//!
//! The data is in the in-memory store. Each replica's handle adds what the client for Redis does after a
//! failover: it offers the records that it has seen, and commits nothing until all replicas have had time
//! to do so.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use control_plane::{
    simulation::{self, StoreCopy},
    store::{
        About, AccessRecord, Answer, CALL_LIMIT, Commit, CommitService, ConfigRecord, EventPage,
        EventQuery, FeedReply, FeedRequest, HINTS_KEPT, Hint, Hints, Identify, Identity,
        JournalReply, JournalRequest, Presence, PutConfig, REPAIR_GRACE, Record, ReplicaId, Store,
        StoreError, SyncReply, SyncRequest, memory::MemoryStore,
    },
};
use fastrand::Rng;
use fleet_rules::{BackendName, Steering, Timestamp, Version, ids::ServiceName};
use parking_lot::Mutex;
use rampmeter_api::store::UsageSnapshot;
use tokio::{sync::broadcast, time::sleep};

use super::rampmeter::unix_ms;
use crate::{
    invariants::Invariants,
    model::{Clock, Stage},
    scenario::{map, mishaps::StoreFault, trouble::Fault},
};

/// The store's server.
pub(crate) struct Server {
    stage: Arc<Stage>,
    clock: Clock,
    data: MemoryStore,
    /// The time at which the last failover ended.
    promoted_at: Mutex<f64>,
    invariants: Arc<Invariants>,
}

/// One replica's connection to the [`Server`].
struct Handle {
    path: Arc<Path>,
    data: MemoryStore,
    seen: Mutex<Seen>,
}

/// The network between one replica and the [`Server`].
struct Path {
    server: Arc<Server>,
    replica: usize,
    rng: Mutex<Rng>,
}

/// The newest records that a replica has read or written.
#[derive(Default)]
struct Seen {
    backends: BTreeMap<BackendName, Record>,
    services: BTreeMap<ServiceName, Steering>,
    /// The [`Server::promoted_at`] for which the records have been offered.
    offered_for: f64,
}

impl Server {
    /// Starts an empty store, and schedules the scenario's failovers.
    pub(crate) fn start(stage: Arc<Stage>, clock: Clock, invariants: Arc<Invariants>) -> Arc<Self> {
        let server = Arc::new(Self {
            stage,
            clock,
            data: simulation::store(Timestamp::from_millis(unix_ms(clock.now()))),
            promoted_at: Mutex::new(f64::NEG_INFINITY),
            invariants,
        });
        let scenario = &server.stage.scenario;
        for trouble in &scenario.troubles {
            if let Fault::Store(StoreFault::Failover { loses }) = trouble.fault {
                let (server, start, lasts) =
                    (server.clone(), scenario.start_of(trouble), trouble.lasts);
                tokio::spawn(async move {
                    clock.reach((start - loses).max(clock.now())).await;
                    let copy = StoreCopy::of(&server.data);
                    clock.reach(start + lasts).await;
                    copy.promote(&server.data);
                    *server.promoted_at.lock() = clock.now();
                });
            }
        }
        server
    }

    /// Returns the handle of a replica that starts at the site with this number.
    pub(crate) fn join(self: &Arc<Self>, name: ReplicaId, replica: usize) -> Arc<dyn Store> {
        let path = Path {
            server: self.clone(),
            replica,
            rng: Mutex::new(Rng::with_seed(fastrand::u64(..))),
        };
        let seen = Seen {
            offered_for: *self.promoted_at.lock(),
            ..Seen::default()
        };
        Arc::new(Handle {
            path: Arc::new(path),
            data: self.data.join(name),
            seen: Mutex::new(seen),
        })
    }
}

impl Path {
    /// Waits for a message to arrive in either direction. Returns `false` at once if the message is lost.
    async fn carry(&self) -> bool {
        let scenario = &self.server.stage.scenario;
        let mut round_trip = map::to_store(scenario, self.replica);
        for (trouble, _) in scenario.troubles_at(self.server.clock.now()) {
            let Fault::Store(fault) = trouble.fault else {
                continue;
            };
            let is_lost = match fault {
                StoreFault::Slow { extra } => {
                    round_trip += extra;
                    false
                }
                StoreFault::Timeouts { share } => {
                    self.rng.lock().f64() < 1.0 - (1.0 - share).sqrt()
                }
                StoreFault::Cut { nth } => nth == self.replica,
                StoreFault::Failover { .. } => true,
            };
            if is_lost {
                return false;
            }
        }
        sleep(Duration::from_secs_f64(round_trip / 2.0)).await;
        true
    }

    /// Sends a call to the server, which then runs `call`, and carries the result back.
    async fn call<T>(
        &self,
        call: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        if self.carry().await {
            let result = call.await;
            if self.carry().await {
                return result;
            }
        }
        sleep(CALL_LIMIT).await;
        Err(StoreError::Unavailable("timed out".to_owned()))
    }

    /// Passes on the notifications that are not lost, until nobody listens.
    fn relay(self: &Arc<Self>, mut hints: Hints) -> Hints {
        let (sender, receiver) = broadcast::channel::<Hint>(HINTS_KEPT);
        let path = self.clone();
        tokio::spawn(async move {
            while sender.receiver_count() > 0 {
                let hint = hints.next().await;
                let (path, sender) = (path.clone(), sender.clone());
                tokio::spawn(async move { path.carry().await && sender.send(hint).is_ok() });
            }
        });
        receiver.into()
    }
}

impl Handle {
    fn check_repaired(&self) -> Result<(), StoreError> {
        let server = &self.path.server;
        let promoted_at = *server.promoted_at.lock();
        let is_repairing = server.clock.now() < promoted_at + REPAIR_GRACE.as_secs_f64();
        if is_repairing || self.seen.lock().offered_for < promoted_at {
            return Err(StoreError::Repairing);
        }
        Ok(())
    }

    fn remember_backend(&self, name: &BackendName, record: &Record) {
        let server = &self.path.server;
        server.invariants.stored(name, &record.breaker);
        let known = &mut self.seen.lock().backends;
        if known
            .get(name)
            .is_none_or(|known| known.breaker.version < record.breaker.version)
        {
            known.insert(name.clone(), record.clone());
        }
    }

    fn remember_service(&self, name: &ServiceName, steering: &Steering) {
        let known = &mut self.seen.lock().services;
        if known
            .get(name)
            .is_none_or(|known| known.version < steering.version)
        {
            known.insert(name.clone(), steering.clone());
        }
    }
}

macro_rules! over_the_network {
    ($($call:ident($($name:ident: $type:ty),*) -> $answer:ty;)*) => {$(
        fn $call(&self, $($name: $type),*) -> Answer<'_, $answer> {
            Box::pin(self.path.call(self.data.$call($($name),*)))
        }
    )*};
}

// The trait's default methods silently store nothing.
impl Store for Handle {
    over_the_network! {
        append(about: About, events: Vec<Bytes>) -> ();
        events(query: EventQuery) -> EventPage;
        config() -> Option<ConfigRecord>;
        put_config(expected: u64, next: ConfigRecord, events: Vec<Bytes>) -> PutConfig;
        access() -> Option<AccessRecord>;
        put_access(expected: u64, next: AccessRecord) -> bool;
        earlier_config(revision: u64) -> Option<ConfigRecord>;
        heartbeat(presence: Presence) -> Vec<(ReplicaId, Presence)>;
        feed(request: FeedRequest) -> FeedReply;
        share_usage(own: UsageSnapshot) -> Vec<(ReplicaId, UsageSnapshot)>;
        hint_usage() -> ();
        journal(request: JournalRequest) -> JournalReply;
        is_durable() -> bool;
        identify(ask: Identify) -> Option<Identity>;
    }

    fn sync(&self, mut request: SyncRequest) -> Answer<'_, SyncReply> {
        Box::pin(async move {
            let at_server = async {
                let promoted_at = *self.path.server.promoted_at.lock();
                {
                    let seen = &mut *self.seen.lock();
                    if std::mem::replace(&mut seen.offered_for, promoted_at) < promoted_at {
                        request.held.extend(seen.backends.clone());
                        request.held_services.extend(seen.services.clone());
                    }
                }
                self.data.sync(request).await
            };
            let reply = self.path.call(at_server).await?;
            for state in &reply.backends {
                state
                    .record
                    .iter()
                    .for_each(|record| self.remember_backend(&state.name, record));
            }
            for state in &reply.services {
                state
                    .record
                    .iter()
                    .for_each(|record| self.remember_service(&state.name, record));
            }
            Ok(reply)
        })
    }

    fn commit(
        &self,
        name: BackendName,
        expected: Option<Version>,
        mut next: Record,
        events: Vec<Bytes>,
    ) -> Answer<'_, Commit> {
        Box::pin(async move {
            let at_server = async {
                self.check_repaired()?;
                self.data
                    .commit(name.clone(), expected, next.clone(), events)
                    .await
            };
            let commit = self.path.call(at_server).await?;
            match &commit {
                Commit::Done(version) => {
                    next.breaker.version = *version;
                    self.remember_backend(&name, &next);
                }
                Commit::Lost(current) => current
                    .iter()
                    .for_each(|record| self.remember_backend(&name, record)),
            }
            Ok(commit)
        })
    }

    fn commit_service(
        &self,
        name: ServiceName,
        expected: Option<Version>,
        mut next: Steering,
        events: Vec<Bytes>,
    ) -> Answer<'_, CommitService> {
        Box::pin(async move {
            let at_server = async {
                self.check_repaired()?;
                self.data
                    .commit_service(name.clone(), expected, next.clone(), events)
                    .await
            };
            let commit = self.path.call(at_server).await?;
            match &commit {
                Commit::Done(version) => {
                    next.version = *version;
                    self.remember_service(&name, &next);
                }
                Commit::Lost(current) => current
                    .iter()
                    .for_each(|record| self.remember_service(&name, record)),
            }
            Ok(commit)
        })
    }

    fn is_shared(&self) -> bool {
        true
    }

    fn usage_hints(&self) -> Hints {
        self.path.relay(self.data.usage_hints())
    }

    fn hints(&self) -> Hints {
        self.path.relay(self.data.hints())
    }
}
