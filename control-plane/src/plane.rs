//! Defines `Plane`, the state shared by all tasks of one replica. Store calls go through its
//! methods so that they are timed and the store's availability is tracked in one place.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use breaker_core::{BackendName, Tuning, breaker::TrialOutcome, ids::ServiceName};
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use crate::{
    agent_streams::{adapters::Adapters, handshake::rate_limit::HelloLimit},
    aggregation::{
        evaluation_queue::EvaluationQueue, report_requests::ReportRequests, route_usage,
        snapshots::Snapshots, statistics::Statistics,
    },
    api::dashboard::Link,
    auth::Access,
    decisions::{
        candidate::Candidates, published::PublishedDecisions, quotas::Quotas, rollouts,
        shared_resources::SharedResources,
    },
    recovery::backup::Backups,
    reporting::{graphs::Graphs, what_if},
    state::{
        agent_copies::AgentCopies,
        clock::Clock,
        config::{self, Fleet, InForce},
        events::{self, FailedTrials},
        journal::Journal,
        metrics::Metrics,
        peers::Peers,
        sessions::Sessions,
    },
    store::{
        About, Answer, BackendState, Corrupt, EventPage, EventQuery, FileStanding, Identity,
        Record, ReplicaId, Store, StoreError, SyncReply, SyncRequest,
    },
};

/// The minimum interval between log messages about the same unreadable stored record.
const LOG_AGAIN: Duration = Duration::from_mins(1);

/// A store outage counts as long if it lasts at least this long. By then, agents are close to
/// treating the decisions that they last received as stale.
const LONG_ABSENCE: Duration = Duration::from_secs(20);

/// How long after an outage the store counts as having just recovered. This gives all replicas time
/// to write their statistics to the store and evaluate them once.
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
    /// The active decisions, such as breaker states, as published to agents.
    pub table: PublishedDecisions,
    /// The agents connected to this replica.
    pub agents: Sessions,
    /// The state of the adapters for Envoy and HAProxy agents.
    pub(crate) adapters: Adapters,
    /// The traffic statistics, aggregated from the reports of the agents connected to this replica.
    pub figures: Statistics,
    /// The demand on each quota, at this replica and at the others.
    pub quotas: Quotas,
    /// Agents' usage of resources that the whole fleet shares, such as concurrency limits.
    pub(crate) usage: SharedResources,
    /// The records that replicas share and merge, such as outages, hosts, endpoint drains and
    /// tokens.
    pub(crate) journal: Journal,
    /// The backups of decisions that agents keep in case the store loses its data.
    pub(crate) backups: Backups,
    /// Failed trial requests that have not been added to an outage record yet.
    pub(crate) failed_trials: FailedTrials,
    /// The last hour of each backend's statistics, for graphs.
    pub(crate) graphs: Graphs,
    pub(crate) what_if: what_if::WhatIf,
    /// The backends whose statistics the agents have been asked to report immediately.
    pub asked: ReportRequests,
    /// The most recently evaluated state of each backend and service, for the read APIs.
    pub board: Snapshots,
    /// The decisions that the candidate configuration would have led to. A candidate is evaluated
    /// alongside the active configuration without affecting traffic.
    pub candidates: Candidates,
    /// The rate limit on new agent connections.
    pub hellos: HelloLimit,
    /// Other replicas and their agents.
    pub peers: Peers,
    /// The decisions that agents already held when they connected. They wait here for the next
    /// sync, so that the store can restore any that it has lost.
    pub held: AgentCopies,
    /// The queue of backends, services and trial request results that the coordinator (the task
    /// that makes fleet-wide decisions) must handle immediately.
    pub mailbox: EvaluationQueue,
    /// Counters for Prometheus.
    pub metrics: Metrics,
    /// Whether the store is currently available.
    pub store_up: watch::Sender<bool>,
    /// Whether the fleet file on this replica's disk was rejected.
    pub config_refused: watch::Sender<bool>,
    /// The status of the fleet file on this replica's disk: its path and, if the file is not the
    /// active configuration, the reason why.
    pub config_file: watch::Sender<FileStanding>,
    /// Whether this replica may send decisions to agents. The flag is set during startup, once the
    /// replica has collected the decisions that agents already hold.
    pub settled: watch::Sender<bool>,
    /// The fleet identity (a random name that distinguishes this fleet from others), or `None`
    /// until it has been read from the store.
    pub identity: watch::Sender<Option<Arc<Identity>>>,
    /// A counter that increases whenever there are new events, to wake the tasks that wait for
    /// them.
    pub news: watch::Sender<u64>,
    /// Whether the process is shutting down.
    pub ending: watch::Sender<bool>,
    /// Links to other tools that the dashboard shows.
    pub links: Vec<Link>,
    pub(crate) config_work: config::ConfigLocks,
    pub(crate) rollouts: rollouts::Rollouts,
    pub(crate) traffic: route_usage::RouteUsage,
    /// The active configuration (`fleet`) together with the full parsed model of its file.
    in_force: watch::Sender<Option<InForce>>,
    /// The time at which the store last became available or unavailable (`store_up`), and how long
    /// the previous state had lasted.
    store_changed: Mutex<(Instant, Duration)>,
    /// The keys of stored records that cannot be read, each with the time it was last logged. Used
    /// to limit how often the same record is logged.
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
            table: PublishedDecisions::new(),
            agents: Sessions::default(),
            adapters: Adapters::default(),
            figures: Statistics::default(),
            quotas: Quotas::default(),
            usage: SharedResources::default(),
            journal: Journal::default(),
            backups: Backups::default(),
            failed_trials: FailedTrials::default(),
            graphs: Graphs::default(),
            what_if: Default::default(),
            asked: ReportRequests::default(),
            board: Snapshots::default(),
            candidates: Candidates::default(),
            hellos: HelloLimit::default(),
            peers: Peers::default(),
            held: AgentCopies::default(),
            mailbox: EvaluationQueue::default(),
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

    /// Activates a configuration. The parsed model of its file is published before `fleet`, so that
    /// any task that sees the new `fleet` also finds the matching model.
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
        let held = request.held.clone();
        let services = request.held_services.clone();
        let asks = !request.is_empty();
        let answer = self.store.sync(request);
        // An empty sync request writes nothing, so its success does not show that the store accepts
        // writes. Such a request therefore goes through `look`, which never marks the store as
        // available.
        let reply = if asks {
            self.ask("sync", answer).await?
        } else {
            self.look("sync", answer).await?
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
        let mut logged = self.unreadable.lock();
        logged.retain(|_, at| at.elapsed() < LOG_AGAIN);
        for record in records {
            logged.entry(record.key.clone()).or_insert_with(|| {
                tracing::error!(%record, "ignoring a stored record that cannot be read");
                Instant::now()
            });
        }
    }

    /// Writes an event if an operator's breaker override has been restored to the store from an
    /// agent's copy (`brought`), because the override's original event may have been lost.
    async fn report_adopted(&self, name: &BackendName, brought: &Record, reply: &SyncReply) {
        let Some(over) = &brought.breaker.over else {
            return;
        };
        // The agent's override was restored if the store now holds an equal one. Overrides include
        // their timestamps, so two different overrides are never equal.
        let adopted = |state: &BackendState| {
            let record = state.record.as_ref();
            state.name == *name && record.is_some_and(|r| r.breaker.over.as_ref() == Some(over))
        };
        if reply.backends.iter().any(adopted) {
            let news = vec![events::of_adopted(self, name, over)];
            self.append(name.clone(), news).await;
        }
    }

    /// Appends events to the store without changing any backend's or service's record. If the store
    /// is unreachable, the events are dropped and appear only in the log.
    pub async fn append(&self, about: impl Into<About>, events: Vec<Bytes>) {
        let append = self.store.append(about.into(), events);
        let _ = self.ask("append", append).await;
    }

    /// Reads a page of events from the store. Such reads can be slow, so a timeout does not mark
    /// the store as unavailable.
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

    /// Awaits a store call that only reads, and marks the store as unavailable if the call shows it
    /// to be unreachable or unusable. Unlike with [`Self::ask`], success does not mark the store as
    /// available, because a store that is out of memory still serves reads while rejecting writes.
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

    /// Returns whether the store has just recovered from a long outage. After such an outage, the
    /// agents' local state may be more accurate than the stored records.
    pub(crate) fn store_has_just_returned(&self) -> bool {
        let (changed, lasted) = *self.store_changed.lock();
        *self.store_up.borrow() && lasted >= LONG_ABSENCE && changed.elapsed() < JUST_RETURNED
    }

    /// Returns how long the store has been unavailable, or `None` if it is available.
    pub(crate) fn store_away_for(&self) -> Option<Duration> {
        let changed = || self.store_changed.lock().0;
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
        let mut last = self.store_changed.lock();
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

#[doc(hidden)]
pub use crate::released::plane::*;
