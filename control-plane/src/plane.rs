//! The shared state of one replica.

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

/// Most trial results that wait for the coordinator. A dropped one only lets its lease expire.
const TRIALS_WAITING: usize = 1024;

/// How often the log names a stored record that cannot be read.
const LOG_AGAIN: Duration = Duration::from_mins(1);

/// After this time without a store, agents soon take their decisions for stale.
const LONG_ABSENCE: Duration = Duration::from_secs(20);

/// Time for all replicas to write their figures to a store that is back, and for one look at them.
const JUST_RETURNED: Duration = Duration::from_secs(3);

/// One replica of the control plane.
pub struct Plane {
    /// Its name.
    pub name: ReplicaId,
    /// The store that replicas share.
    pub store: Arc<dyn Store>,
    /// The store's address, without credentials.
    pub store_name: String,
    /// Who may call what.
    pub access: Access,
    /// The store's clock.
    pub clock: Clock,
    /// The configuration in force; `None` until there is one.
    pub fleet: watch::Sender<Option<Arc<Fleet>>>,
    /// The decisions in force.
    pub table: Table,
    /// This replica's agents.
    pub agents: Agents,
    /// Envoys and HAProxys among them.
    pub(crate) adapters: Adapters,
    /// Figures from their reports.
    pub figures: Figures,
    /// What they want of quotas, and what other replicas' agents do.
    pub quotas: Quotas,
    /// What they use of things that the fleet shares.
    pub(crate) usage: Usage,
    /// Outages, hosts, drained endpoints and tokens.
    pub(crate) journal: Journal,
    /// What agents keep for a store that loses its data.
    pub(crate) backups: Backups,
    /// Failed trials that no outage has counted yet.
    pub(crate) failed_trials: FailedTrials,
    /// The last hour of each backend.
    pub(crate) graphs: Graphs,
    pub(crate) what_if: crate::what_if::WhatIf,
    /// Which backends agents were asked about.
    pub asked: Asked,
    /// The state for readers.
    pub board: Board,
    /// What the candidate configuration would have done.
    pub candidates: Candidates,
    /// How fast agents are let in.
    pub hellos: HelloLimit,
    /// Other replicas and their agents.
    pub peers: Peers,
    /// Decisions of agents that are not in the store yet.
    pub held: Held,
    /// What the coordinator must look at now.
    pub mailbox: Mailbox,
    /// Counters for Prometheus.
    pub metrics: Metrics,
    /// The store answers.
    pub store_up: watch::Sender<bool>,
    /// The fleet file on this replica's disk is refused.
    pub config_refused: watch::Sender<bool>,
    /// How that file stands to what is in force.
    pub config_file: watch::Sender<FileStanding>,
    /// Decisions may be sent: what agents hold has been gathered.
    pub settled: watch::Sender<bool>,
    /// The store's identity; `None` until the store has sent it.
    pub identity: watch::Sender<Option<Arc<Identity>>>,
    /// Rises when there are new events.
    pub news: watch::Sender<u64>,
    /// The process ends.
    pub ending: watch::Sender<bool>,
    /// Links from the dashboard to others.
    pub links: Vec<Link>,
    pub(crate) config_work: crate::config::Work,
    pub(crate) rollouts: crate::rollouts::Rollouts,
    pub(crate) traffic: crate::traffic::Traffic,
    /// `fleet` with its model.
    in_force: watch::Sender<Option<InForce>>,
    /// When `store_up` last changed, and how long it had been as before.
    store_changed: Mutex<(Instant, Duration)>,
    /// Keys of the store that cannot be read, and when that was logged.
    unreadable: Mutex<BTreeMap<String, Instant>>,
}

impl Plane {
    /// A replica that has not started yet, and believes everybody.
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

    /// The same, for those that `access` lets in.
    #[must_use]
    pub fn with(self, access: Access) -> Self {
        Self { access, ..self }
    }

    /// The configuration in force.
    pub fn fleet(&self) -> Option<Arc<Fleet>> {
        self.fleet.borrow().clone()
    }

    /// The same with its model.
    pub(crate) fn in_force(&self) -> Option<InForce> {
        self.in_force.borrow().clone()
    }

    /// The model comes first: whoever sees the new configuration finds it.
    pub(crate) fn set_in_force(&self, next: InForce) {
        let fleet = next.fleet.clone();
        self.in_force.send_replace(Some(next));
        self.fleet.send_replace(Some(fleet));
    }

    /// What tunes a backend's breaker, by the configuration in force.
    pub(crate) fn tuning(&self, name: &BackendName) -> Tuning {
        let in_force = self.in_force.borrow();
        in_force
            .as_ref()
            .map(|f| f.tuning(name))
            .unwrap_or_default()
    }

    /// Syncs with the store and sets the clock by its answer. Brings along what
    /// agents hold.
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
        // Nothing asked is nothing written.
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

    /// Logs each record that cannot be read, once a minute.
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
        // When it was received is part of it, so that an equal one is this one.
        let adopted = |state: &BackendState| {
            let record = state.record.as_ref();
            state.name == *name && record.is_some_and(|r| r.breaker.over.as_ref() == Some(over))
        };
        if reply.backends.iter().any(adopted) {
            let news = vec![events::of_adopted(self, name, over)];
            self.append(name.clone(), news).await;
        }
    }

    /// Writes events that belong to no change of a record. If the store is away they are lost:
    /// the log has them.
    pub async fn append(&self, about: impl Into<About>, events: Vec<Bytes>) {
        let append = self.store.append(about.into(), events);
        let _ = self.ask("append", append).await;
    }

    /// Reads a page of events. A time-out here does not mark the store as down, as such reads
    /// are slow.
    pub async fn events(&self, query: EventQuery) -> Result<EventPage, StoreError> {
        let mut page = self.measure("events", self.store.events(query)).await?;
        page.events.iter_mut().for_each(events::hide_secrets);
        Ok(page)
    }

    /// Waits for an answer of the store, without judging whether it is up.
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

    /// Waits for an answer of the store, and notes whether it is up.
    pub async fn ask<T>(&self, call: &'static str, answer: Answer<'_, T>) -> Result<T, StoreError> {
        let result = self.look(call, answer).await;
        if let Ok(_) | Err(StoreError::Repairing | StoreError::Corrupt(_)) = &result {
            self.set_store_up(None);
        }
        result
    }

    /// As [`Self::ask`] for reads. Their success does not mark the store as up, since a full
    /// store answers reads but refuses writes.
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

    /// Whether the store has just come back after so long that agents may know better than its records.
    pub(crate) fn store_has_just_returned(&self) -> bool {
        let (changed, lasted) = *self
            .store_changed
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        *self.store_up.borrow() && lasted >= LONG_ABSENCE && changed.elapsed() < JUST_RETURNED
    }

    /// For how long the store has been away, if it is.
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
            None => tracing::info!(store = %self.store_name, "the store is back"),
            Some(error) => tracing::warn!(
                store = %self.store_name, %error,
                "the store is away: the last decisions stay in force, local breakers act"
            ),
        }
    }
}

/// A trial's end, as an agent reported it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrialAnswer {
    /// The backend.
    pub backend: BackendName,
    /// The lease.
    pub lease: String,
    /// How it ended.
    pub outcome: TrialOutcome,
    /// It was served, but took much longer than such requests usually do.
    pub slow: bool,
}

/// What the coordinator must look at now. Bounded: one entry for each backend
/// and service, and `TRIALS_WAITING` trials.
#[derive(Debug, Default)]
pub struct Mailbox {
    letters: Mutex<Letters>,
    arrived: Notify,
}

/// What has arrived.
#[derive(Debug, Default)]
pub struct Letters {
    /// Backends to look at, without waiting for their turn.
    pub urgent: BTreeSet<BackendName>,
    /// Services to look at.
    pub services: BTreeSet<ServiceName>,
    /// Trials that ended.
    pub trials: Vec<TrialAnswer>,
}

impl Mailbox {
    /// Look at these backends now.
    pub fn urge(&self, backends: impl IntoIterator<Item = BackendName>) {
        let mut letters = self.letters.lock().unwrap_or_else(PoisonError::into_inner);
        let before = letters.urgent.len();
        letters.urgent.extend(backends);
        if letters.urgent.len() > before {
            self.arrived.notify_one();
        }
    }

    /// Look at these services now.
    pub fn urge_services(&self, services: impl IntoIterator<Item = ServiceName>) {
        let mut letters = self.letters.lock().unwrap_or_else(PoisonError::into_inner);
        let before = letters.services.len();
        letters.services.extend(services);
        if letters.services.len() > before {
            self.arrived.notify_one();
        }
    }

    /// A trial ended; `false` if there is no room.
    pub fn trial(&self, answer: TrialAnswer) -> bool {
        let mut letters = self.letters.lock().unwrap_or_else(PoisonError::into_inner);
        if letters.trials.len() >= TRIALS_WAITING {
            return false;
        }
        letters.trials.push(answer);
        self.arrived.notify_one();
        true
    }

    /// Waits until something arrives.
    pub async fn arrived(&self) {
        self.arrived.notified().await;
    }

    /// Takes everything.
    pub fn take(&self) -> Letters {
        std::mem::take(&mut *self.letters.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Waits until a flag is set.
pub async fn until_set(flag: &watch::Sender<bool>) {
    // The sender is borrowed, so it lives, and the wait cannot fail.
    let _ = flag.subscribe().wait_for(|set| *set).await;
}

/// Waits, but not past the end of the process; `false` if it ends.
pub async fn pause(plane: &Plane, wait: Duration) -> bool {
    tokio::select! {
        () = tokio::time::sleep(wait) => true,
        () = until_set(&plane.ending) => false,
    }
}
