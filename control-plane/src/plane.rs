//! Defines `Plane`, which owns the data of every part of one replica. Only start-up code and the
//! API use this type. The parts receive their handles through the traits that `contexts`
//! implements.

mod contexts;

use std::sync::Arc;

use rampmeter_api::v1;
use tokio::sync::watch;

use crate::{
    agent_streams::{adapters::Adapters, handshake::rate_limit::HelloLimit},
    aggregation::{
        evaluation_queue::EvaluationQueue, proxy_outcomes::RecentProxyOutcomes,
        report_requests::ReportRequester, route_usage::RouteUsage, snapshots::Snapshots,
        statistics::Statistics, traffic::FleetTraffic,
    },
    auth::Access,
    decisions::{
        autoscaling::needed::EndpointsNeeded, candidate::Candidates,
        concurrency_limits::ConcurrencyLimits, ejections::FleetEjections, kinds::MovedKinds,
        published::PublishedDecisions, quotas::Quotas, rollouts::Rollouts,
        shared_resources::SharedResources, standbys::Standbys, write_regions::WriteRegions,
    },
    recovery::backup::Backups,
    reporting::{graphs::Graphs, incidents::Incidents, links::Link, what_if},
    state::{
        agent_copies::AgentCopies,
        clock::Clock,
        config::{ActiveConfig, ConfigLocks},
        events::FailedTrials,
        isolation::Isolation,
        journal::Journal,
        metrics::Metrics,
        peers::Peers,
        sessions::Sessions,
        store_calls::StoreHistory,
    },
    store::{FileStanding, Identity, ReplicaId, Store},
};

/// One replica of the control plane.
pub struct Plane {
    /// The name of this replica.
    pub(crate) name: ReplicaId,
    /// The store that replicas share.
    pub(crate) store: Arc<dyn Store>,
    /// The store's address, without credentials.
    pub(crate) store_name: String,
    /// The authentication and authorisation rules for API calls.
    pub(crate) access: Access,
    /// This replica's estimate of the store's clock, which all replicas use as their common time.
    pub(crate) clock: Clock,
    /// The active decisions, such as breaker states, as published to agents.
    pub(crate) table: PublishedDecisions,
    /// The agents connected to this replica.
    pub(crate) agents: Sessions,
    /// The state of the adapters for Envoy and HAProxy agents.
    pub(crate) adapters: Adapters,
    /// The traffic statistics, aggregated from the reports of the agents connected to this replica.
    pub(crate) figures: Statistics,
    /// The demand on each quota, at this replica and at the others.
    pub(crate) quotas: Quotas,
    /// Agents' usage of resources that the whole fleet shares, such as concurrency limits.
    pub(crate) shared_resources: SharedResources,
    /// The records that replicas share and merge, such as outages, hosts, endpoint drains and
    /// tokens.
    pub(crate) journal: Journal,
    /// The backups of decisions that agents keep in case the store loses its data.
    pub(crate) backups: Backups,
    /// Failed trial requests that have not been added to an outage record yet.
    pub(crate) failed_trials: FailedTrials,
    /// The last hour of each backend's statistics, for graphs.
    pub(crate) graphs: Graphs,
    pub(crate) incidents: Incidents,
    pub(crate) what_if: what_if::WhatIf,
    /// The backends whose statistics the agents have been asked to report immediately.
    pub(crate) asked: ReportRequester,
    /// The most recently evaluated state of each backend and service, for the read APIs.
    pub(crate) board: Snapshots,
    /// The decisions that the candidate configuration would have led to. A candidate is evaluated
    /// alongside the active configuration without affecting traffic.
    pub(crate) candidates: Candidates,
    /// The rate limit on new agent connections.
    pub(crate) hellos: HelloLimit,
    /// Other replicas and their agents.
    pub(crate) peers: Peers,
    /// The decisions that agents already held when they connected. They wait here for the next
    /// sync, so that the store can restore any that it has lost.
    pub(crate) held: AgentCopies,
    /// The queue of backends, services and trial request results that the coordinator (the task
    /// that makes fleet-wide decisions) must handle immediately.
    pub(crate) mailbox: EvaluationQueue,
    /// Counters for Prometheus.
    pub(crate) metrics: Metrics,
    /// Whether the store is currently available.
    pub(crate) store_up: watch::Sender<bool>,
    /// Whether the fleet file on this replica's disk was rejected.
    pub(crate) config_refused: watch::Sender<bool>,
    /// The status of the fleet file on this replica's disk: its path and, if the file is not the
    /// active configuration, the reason why.
    pub(crate) config_file: watch::Sender<FileStanding>,
    /// Whether this replica may send decisions to agents. The flag is set during startup, once the
    /// replica has collected the decisions that agents already hold.
    pub(crate) settled: watch::Sender<bool>,
    /// The fleet identity (a random name that distinguishes this fleet from others), or `None`
    /// until it has been read from the store.
    pub(crate) identity: watch::Sender<Option<Arc<Identity>>>,
    /// A counter that increases whenever there are new events, to wake the tasks that wait for
    /// them.
    pub(crate) news: watch::Sender<u64>,
    /// Whether the process is shutting down.
    pub(crate) ending: watch::Sender<bool>,
    /// Links to other tools that the dashboard shows.
    pub(crate) links: Vec<Link>,
    config_locks: ConfigLocks,
    rollouts: Rollouts,
    route_usage: RouteUsage,
    traffic: FleetTraffic,
    proxy_outcomes: RecentProxyOutcomes,
    concurrency_limits: ConcurrencyLimits,
    ejections: FleetEjections,
    moved_kinds: MovedKinds,
    standbys: Standbys,
    write_regions: WriteRegions,
    endpoints_needed: EndpointsNeeded,
    store_history: StoreHistory,
    isolation: watch::Sender<Option<Arc<Isolation>>>,
    replica_status: watch::Sender<Arc<v1::ReplicaStatus>>,
    /// The value of `--region`, or an empty string.
    pub(crate) region: String,
    active_config: watch::Sender<Option<Arc<ActiveConfig>>>,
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
            table: PublishedDecisions::new(),
            agents: Sessions::default(),
            adapters: Adapters::default(),
            figures: Statistics::default(),
            quotas: Quotas::default(),
            shared_resources: SharedResources::default(),
            journal: Journal::default(),
            backups: Backups::default(),
            failed_trials: FailedTrials::default(),
            graphs: Graphs::default(),
            incidents: Incidents::default(),
            what_if: Default::default(),
            asked: ReportRequester::default(),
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
            config_locks: ConfigLocks::default(),
            rollouts: Rollouts::default(),
            route_usage: RouteUsage::default(),
            traffic: FleetTraffic::default(),
            proxy_outcomes: RecentProxyOutcomes::default(),
            concurrency_limits: ConcurrencyLimits::default(),
            ejections: FleetEjections::default(),
            moved_kinds: MovedKinds::default(),
            standbys: Standbys::default(),
            write_regions: WriteRegions::default(),
            endpoints_needed: EndpointsNeeded::default(),
            store_history: StoreHistory::default(),
            isolation: watch::Sender::new(None),
            replica_status: watch::Sender::default(),
            region: String::new(),
            active_config: watch::Sender::new(None),
        }
    }

    /// Sets the authentication and authorisation rules for this replica.
    #[must_use]
    pub fn with(self, access: Access) -> Self {
        Self { access, ..self }
    }
}
