//! Defines `Plane`, the state shared by all tasks of one replica. Store calls go through its
//! methods so that they are timed and the store's availability is tracked in one place.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use breaker_core::{BackendName, Tuning, breaker::TrialOutcome, ids::ServiceName};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use crate::{
    access::Access,
    adapters::Adapters,
    agents::{
        Agents,
        adoption::Held,
        stream::{HelloLimit, asking::Asked},
        table::Table,
    },
    api::dashboard::Link,
    backup::Backups,
    board::Board,
    clock::Clock,
    config::{Fleet, InForce},
    decide::candidate::Candidates,
    events,
    figures::Figures,
    graphs::Graphs,
    journal::Journal,
    metrics::Metrics,
    outages::FailedTrials,
    peers::Peers,
    quota::Quotas,
    store::{
        About, Answer, BackendState, Corrupt, EventPage, EventQuery, FileStanding, Identity,
        Record, ReplicaId, Store, StoreError, SyncReply, SyncRequest,
    },
    usage::Usage,
};

/// The maximum number of trial results queued for the coordinator. Dropping a result is safe,
/// because the trial's lease simply expires.
const TRIALS_WAITING: usize = 1024;

/// The minimum interval between log messages about the same unreadable stored record.
const LOG_AGAIN: Duration = Duration::from_mins(1);

/// The minimum duration of a store outage that counts as long. By then, agents are close to
/// treating their decisions as stale.
const LONG_ABSENCE: Duration = Duration::from_secs(20);

/// How long a store counts as having just recovered. This gives all replicas time to write their
/// statistics and evaluate them once.
const JUST_RETURNED: Duration = Duration::from_secs(3);

/// One replica of the control plane.
pub struct Plane {
    /// The name of this replica.
    pub name: ReplicaId,
    /// The store that replicas share.
    pub store: Arc<dyn Store>,
    /// The store's address, without credentials.
    pub store_name: String,
    /// The authentication and authorisation rules for API calls.
    pub access: Access,
    /// This replica's estimate of the store's clock, which all replicas use as their common time.
    pub clock: Clock,
    /// The active configuration, or `None` until one has been loaded.
    pub fleet: watch::Sender<Option<Arc<Fleet>>>,
    /// The active decisions, as published to agents.
    pub table: Table,
    /// The agents connected to this replica.
    pub agents: Agents,
    /// The state of the adapters for Envoy and HAProxy agents.
    pub(crate) adapters: Adapters,
    /// The statistics aggregated from this replica's agents' reports.
    pub figures: Figures,
    /// The demand on each quota, at this replica and at the others.
    pub quotas: Quotas,
    /// Agents' usage of resources that the whole fleet shares, such as concurrency limits.
    pub(crate) usage: Usage,
    /// The records that replicas share and merge, such as outages, hosts, endpoint drains and
    /// tokens.
    pub(crate) journal: Journal,
    /// The backups of decisions that agents keep in case the store loses its data.
    pub(crate) backups: Backups,
    /// Failed trial requests that have not been added to an outage record yet.
    pub(crate) failed_trials: FailedTrials,
    /// The last hour of each backend's statistics, for graphs.
    pub(crate) graphs: Graphs,
    pub(crate) what_if: crate::what_if::WhatIf,
    /// The backends for which agents have been asked to report immediately.
    pub asked: Asked,
    /// The most recently evaluated state of each backend and service, for the read APIs.
    pub board: Board,
    /// What the candidate configuration would have done.
    pub candidates: Candidates,
    /// The rate limit on new agent connections.
    pub hellos: HelloLimit,
    /// Other replicas and their agents.
    pub peers: Peers,
    /// The decisions that agents sent when they connected, which are waiting to be restored to the
    /// store.
    pub held: Held,
    /// The queue of backends, services and trial results that need the coordinator's immediate
    /// attention.
    pub mailbox: Mailbox,
    /// Counters for Prometheus.
    pub metrics: Metrics,
    /// Whether the store is currently available.
    pub store_up: watch::Sender<bool>,
    /// Whether the fleet file on this replica's disk was rejected.
    pub config_refused: watch::Sender<bool>,
    /// How the fleet file on this replica's disk relates to the active configuration.
    pub config_file: watch::Sender<FileStanding>,
    /// Whether this replica may send decisions to agents. It is set at startup, once the decisions
    /// that agents hold have been collected.
    pub settled: watch::Sender<bool>,
    /// The fleet identity kept in the store, or `None` until it has been read.
    pub identity: watch::Sender<Option<Arc<Identity>>>,
    /// A counter that increases whenever there are new events.
    pub news: watch::Sender<u64>,
    /// Whether the process is shutting down.
    pub ending: watch::Sender<bool>,
    /// Links to other tools that the dashboard shows.
    pub links: Vec<Link>,
    pub(crate) config_work: crate::config::Work,
    pub(crate) rollouts: crate::rollouts::Rollouts,
    pub(crate) traffic: crate::traffic::Traffic,
    /// The active configuration (`fleet`) together with the full parsed model of its file.
    in_force: watch::Sender<Option<InForce>>,
    /// The time at which `store_up` last changed, and how long it had its previous value.
    store_changed: Mutex<(Instant, Duration)>,
    /// The keys of unreadable stored records, each with the time it was last logged.
    unreadable: Mutex<BTreeMap<String, Instant>>,
}

impl Plane {
    /// Creates a replica that has not started yet and does not authenticate its clients.
    pub fn new(name: ReplicaId, store: Arc<dyn Store>, store_name: String) -> Self {
        Self {
            name,
            store,
            store_name,
            access: Access::default(),
            clock: Clock::new(),
            fleet: watch::Sender::new(None),
            table: Table::new(),
            agents: Agents::default(),
            adapters: Adapters::default(),
            figures: Figures::default(),
            quotas: Quotas::default(),
            usage: Usage::default(),
            journal: Journal::default(),
            backups: Backups::default(),
            failed_trials: FailedTrials::default(),
            graphs: Graphs::default(),
            what_if: Default::default(),
            asked: Asked::default(),
            board: Board::default(),
            candidates: Candidates::default(),
            hellos: HelloLimit::default(),
            peers: Peers::default(),
            held: Held::default(),
            mailbox: Mailbox::default(),
            metrics: Metrics::default(),
            store_up: watch::Sender::new(true),
            config_refused: watch::Sender::new(false),
            config_file: watch::Sender::default(),
            settled: watch::Sender::new(false),
            identity: watch::Sender::new(None),
            news: watch::Sender::new(0),
            ending: watch::Sender::new(false),
            links: Vec::new(),
            config_work: Default::default(),
            rollouts: Default::default(),
            traffic: Default::default(),
            in_force: watch::Sender::new(None),
            store_changed: Mutex::new((Instant::now(), Duration::ZERO)),
            unreadable: Mutex::default(),
        }
    }

    /// Sets the authentication and authorisation rules for this replica.
    #[must_use]
    pub fn with(self, access: Access) -> Self {
        Self { access, ..self }
    }

    /// Returns the active configuration, or `None` until one has been loaded.
    pub fn fleet(&self) -> Option<Arc<Fleet>> {
        self.fleet.borrow().clone()
    }

    /// Returns the active configuration together with the full parsed model of its file.
    pub(crate) fn in_force(&self) -> Option<InForce> {
        self.in_force.borrow().clone()
    }

    /// Activates a configuration. The parsed model is published first, so that any task that sees
    /// the new `fleet` also finds its model.
    pub(crate) fn set_in_force(&self, next: InForce) {
        let fleet = next.fleet.clone();
        self.in_force.send_replace(Some(next));
        self.fleet.send_replace(Some(fleet));
    }

    /// Returns the tuning parameters for a backend's breaker from the active configuration.
    pub(crate) fn tuning(&self, name: &BackendName) -> Tuning {
        let in_force = self.in_force.borrow();
        in_force
            .as_ref()
            .map(|f| f.tuning(name))
            .unwrap_or_default()
    }

    /// Sends a sync request to the store and adjusts this replica's clock from the reply. The
    /// request also carries any decisions that connecting agents have sent, so that the store can
    /// restore them.
    pub async fn sync(&self, mut request: SyncRequest) -> Result<SyncReply, StoreError> {
        let start = Instant::now();
        let fleet = self.fleet();
        if let Some(fleet) = fleet {
            let now = self.clock.now();
            request.held.extend(self.held.records(&fleet, now));
            let services = self.held.services(&fleet, now);
            request.held_services.extend(services);
        }
        let (held, services) = (request.held.clone(), request.held_services.clone());
        let asks = !request.is_empty();
        let answer = self.store.sync(request);
        // An empty request writes nothing, so its success does not show that the store accepts
        // writes.
        let reply = match asks {
            true => self.ask("sync", answer).await?,
            false => self.look("sync", answer).await?,
        };
        if asks {
            self.clock.set(reply.now, start.elapsed());
        }
        let restored = self.held.told(&held, &services).into_iter();
        join_all(restored.map(|(name, record)| self.report_adopted(name, record, &reply))).await;
        self.log_unreadable(&reply.corrupt);
        Ok(reply)
    }

    /// Logs each stored record that cannot be read, at most once a minute.
    fn log_unreadable(&self, records: &[Corrupt]) {
        if records.is_empty() {
            return;
        }
        let mut logged = self
            .unreadable
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        logged.retain(|_, at| at.elapsed() < LOG_AGAIN);
        for record in records {
            logged.entry(record.key.clone()).or_insert_with(|| {
                tracing::error!(%record, "ignoring a stored record that cannot be read");
                Instant::now()
            });
        }
    }

    /// Writes events for overrides restored from agents, as the original events may be lost.
    async fn report_adopted(&self, name: &BackendName, brought: &Record, reply: &SyncReply) {
        let Some(over) = &brought.breaker.over else {
            return;
        };
        // An override includes its timestamps, so an equal override in the store must be the one
        // that was restored.
        let adopted = |state: &BackendState| {
            let record = state.record.as_ref();
            state.name == *name && record.is_some_and(|r| r.breaker.over.as_ref() == Some(over))
        };
        if reply.backends.iter().any(adopted) {
            let news = vec![events::of_adopted(self, name, over)];
            self.append(name.clone(), news).await;
        }
    }

    /// Stores events that do not accompany a change to a record. If the store is unreachable, the
    /// events are dropped and appear only in the log.
    pub async fn append(&self, about: impl Into<About>, events: Vec<Bytes>) {
        let append = self.store.append(about.into(), events);
        let _ = self.ask("append", append).await;
    }

    /// Reads a page of events. Such reads can be slow, so a timeout does not mark the store as
    /// unavailable.
    pub async fn events(&self, query: EventQuery) -> Result<EventPage, StoreError> {
        let mut page = self.measure("events", self.store.events(query)).await?;
        page.events.iter_mut().for_each(events::hide_secrets);
        Ok(page)
    }

    /// Awaits a store call and records its metrics, without changing whether the store counts as
    /// available.
    pub(crate) async fn measure<T>(
        &self,
        call: &'static str,
        answer: Answer<'_, T>,
    ) -> Result<T, StoreError> {
        let start = Instant::now();
        let result = answer.await;
        self.metrics
            .store_call(call, result.is_ok(), start.elapsed());
        result
    }

    /// Awaits a store call that writes, and marks the store as available or unavailable according
    /// to the result.
    pub async fn ask<T>(&self, call: &'static str, answer: Answer<'_, T>) -> Result<T, StoreError> {
        let result = self.look(call, answer).await;
        if let Ok(_) | Err(StoreError::Repairing | StoreError::Corrupt(_)) = &result {
            self.set_store_up(None);
        }
        result
    }

    /// Like [`Self::ask`], but for reads. A successful read does not mark the store as available,
    /// because a store that is out of memory still serves reads while rejecting writes.
    pub async fn look<T>(
        &self,
        call: &'static str,
        answer: Answer<'_, T>,
    ) -> Result<T, StoreError> {
        let result = self.measure(call, answer).await;
        if let Err(error @ (StoreError::Unavailable(_) | StoreError::Wrong(_))) = &result {
            self.set_store_up(Some(error));
        }
        result
    }

    /// Returns whether the store has just recovered from an outage so long that agents' local state
    /// may be more accurate than the stored records.
    pub(crate) fn store_has_just_returned(&self) -> bool {
        let (changed, lasted) = *self
            .store_changed
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        *self.store_up.borrow() && lasted >= LONG_ABSENCE && changed.elapsed() < JUST_RETURNED
    }

    /// Returns how long the store has been unavailable, or `None` if it is available.
    pub(crate) fn store_away_for(&self) -> Option<Duration> {
        let changed = || {
            self.store_changed
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .0
        };
        let is_up = *self.store_up.borrow();
        (!is_up).then(|| changed().elapsed())
    }

    fn set_store_up(&self, error: Option<&StoreError>) {
        let up = error.is_none();
        let changed = self
            .store_up
            .send_if_modified(|was| std::mem::replace(was, up) != up);
        if !changed {
            return;
        }
        let mut last = self
            .store_changed
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        *last = (Instant::now(), last.0.elapsed());
        drop(last);
        self.table.set_store_unavailable(!up);
        match error {
            None => tracing::info!(store = %self.store_name, "the store is available again"),
            Some(error) => tracing::warn!(
                store = %self.store_name, %error,
                "the store is unavailable; the last decisions remain active and agents rely on \
                 their local breakers"
            ),
        }
    }
}

/// The result of a trial request, as reported by an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrialAnswer {
    /// The backend that the trial request was sent to.
    pub backend: BackendName,
    /// The ID of the lease under which the trial request was sent.
    pub lease: String,
    /// The outcome of the trial request.
    pub outcome: TrialOutcome,
    /// Whether the trial request succeeded but took much longer than the baseline latency.
    pub slow: bool,
}

/// The queue of work that needs the coordinator's immediate attention. It holds at most one entry
/// per backend and service, and `TRIALS_WAITING` trial results.
#[derive(Debug, Default)]
pub struct Mailbox {
    letters: Mutex<Letters>,
    arrived: Notify,
}

/// The pending work in the coordinator's `Mailbox`.
#[derive(Debug, Default)]
pub struct Letters {
    /// Backends to evaluate immediately, ahead of their regular schedule.
    pub urgent: BTreeSet<BackendName>,
    /// Services to evaluate immediately.
    pub services: BTreeSet<ServiceName>,
    /// The results of completed trial requests.
    pub trials: Vec<TrialAnswer>,
}

impl Mailbox {
    /// Asks the coordinator to evaluate these backends immediately.
    pub fn urge(&self, backends: impl IntoIterator<Item = BackendName>) {
        let mut letters = self.letters.lock().unwrap_or_else(PoisonError::into_inner);
        let before = letters.urgent.len();
        letters.urgent.extend(backends);
        if letters.urgent.len() > before {
            self.arrived.notify_one();
        }
    }

    /// Asks the coordinator to evaluate these services immediately.
    pub fn urge_services(&self, services: impl IntoIterator<Item = ServiceName>) {
        let mut letters = self.letters.lock().unwrap_or_else(PoisonError::into_inner);
        let before = letters.services.len();
        letters.services.extend(services);
        if letters.services.len() > before {
            self.arrived.notify_one();
        }
    }

    /// Queues a trial result for the coordinator. Returns `false` if the queue is full.
    pub fn trial(&self, answer: TrialAnswer) -> bool {
        let mut letters = self.letters.lock().unwrap_or_else(PoisonError::into_inner);
        if letters.trials.len() >= TRIALS_WAITING {
            return false;
        }
        letters.trials.push(answer);
        self.arrived.notify_one();
        true
    }

    /// Waits until new work is added to the mailbox.
    pub async fn arrived(&self) {
        self.arrived.notified().await;
    }

    /// Removes and returns all pending work.
    pub fn take(&self) -> Letters {
        std::mem::take(&mut *self.letters.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Waits until a flag is set.
pub async fn until_set(flag: &watch::Sender<bool>) {
    // The wait cannot fail, because the borrow keeps the sender alive.
    let _ = flag.subscribe().wait_for(|set| *set).await;
}

/// Sleeps for `wait`. Returns `false` early if the process starts shutting down.
pub async fn pause(plane: &Plane, wait: Duration) -> bool {
    tokio::select! {
        () = tokio::time::sleep(wait) => true,
        () = until_set(&plane.ending) => false,
    }
}
