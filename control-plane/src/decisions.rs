//! Makes the fleet's decisions from the aggregated statistics.
//!
//! The [`coordinator`] opens and closes breakers and plans failover. Each of its decisions is first
//! written to the store ([`commit`]), and then added to the table that the agent streams send
//! ([`published`]). [`records`] adds the decisions of other replicas to that table. The other modules decide on limits, quotas, health checks, splits and changes
//! to the configuration.

pub(crate) mod alternatives;
pub(crate) mod autoscaling;
pub(crate) mod candidate;
pub(crate) mod commit;
pub(crate) mod concurrency_limits;
pub(crate) mod config_changes;
pub(crate) mod coordinator;
mod downstream;
pub(crate) mod drills;
pub(crate) mod ejections;
pub(crate) mod health_checks;
pub(crate) mod kinds;
mod leader;
pub(crate) mod learned;
pub(crate) mod published;
pub(crate) mod quotas;
pub(crate) mod records;
pub(crate) mod rollouts;
pub(crate) mod shared_resources;
pub(crate) mod splits;
pub(crate) mod standbys;
pub(crate) mod write_regions;

use std::sync::Arc;

use fleet_rules::{BackendName, ids::ServiceName};
use tokio::sync::watch;

use self::{
    autoscaling::needed::EndpointsNeeded, candidate::Candidates,
    concurrency_limits::ConcurrencyLimits, ejections::FleetEjections,
    published::PublishedDecisions, quotas::Quotas, records::Records, rollouts::Rollouts,
    shared_resources::SharedResources, standbys::Standbys, write_regions::WriteRegions,
};
use crate::{
    aggregation::AggregationContext,
    state::{Follower, config::ActiveConfig},
    store::FileStanding,
};

/// This part's data, which dereferences to the part below it.
pub struct DecisionContext {
    aggregation: Arc<AggregationContext>,
    /// The active decisions, which the agent streams send.
    pub(crate) published: PublishedDecisions,
    /// The newest committed records that this replica knows.
    pub(crate) records: Records,
    /// Whether start-up has finished, so that this replica may send decisions.
    pub(crate) settled: watch::Sender<bool>,
    /// The learned concurrency limits.
    pub(crate) concurrency_limits: ConcurrencyLimits,
    /// The endpoints that the fleet has ejected.
    pub(crate) ejections: FleetEjections,
    /// The kinds of request that the fleet sends to other regions.
    pub(crate) moved_kinds: kinds::MovedKinds,
    /// The idle backends, and the results of connection checks.
    pub(crate) standbys: Standbys,
    /// The switches of write regions, and the results of role checks.
    pub(crate) write_regions: WriteRegions,
    /// The agents' use of the resources that the whole fleet shares.
    pub(crate) shared_resources: SharedResources,
    /// The number of endpoints that each backend needs, for autoscalers.
    pub(crate) endpoints_needed: EndpointsNeeded,
    /// The demand on each quota.
    pub(crate) quotas: Quotas,
    /// The current stage of the running rollout.
    pub(crate) rollouts: Rollouts,
    /// The breakers of the candidate configuration.
    pub(crate) candidates: Candidates,
    /// The status of the fleet file on this replica's disk.
    pub(crate) config_file: watch::Sender<FileStanding>,
    /// Whether the fleet file on this replica's disk was rejected.
    pub(crate) config_rejected: watch::Sender<bool>,
    /// A counter that increases whenever the store may have new events.
    pub(crate) new_events: watch::Sender<u64>,
}

impl DecisionContext {
    pub(crate) fn new(aggregation: Arc<AggregationContext>) -> Arc<Self> {
        let ctx = Arc::new(Self {
            aggregation,
            published: PublishedDecisions::new(),
            records: Records::default(),
            settled: watch::Sender::default(),
            concurrency_limits: ConcurrencyLimits::default(),
            ejections: FleetEjections::default(),
            moved_kinds: kinds::MovedKinds::default(),
            standbys: Standbys::default(),
            write_regions: WriteRegions::default(),
            shared_resources: SharedResources::default(),
            endpoints_needed: EndpointsNeeded::default(),
            quotas: Quotas::default(),
            rollouts: Rollouts::default(),
            candidates: Candidates::default(),
            config_file: watch::Sender::default(),
            config_rejected: watch::Sender::default(),
            new_events: watch::Sender::default(),
        });
        let _ = ctx.follower.set(Arc::<Self>::downgrade(&ctx));
        ctx
    }
}

builds_on!(DecisionContext, aggregation: AggregationContext);

impl Follower for DecisionContext {
    fn switch_config(&self, config: Arc<ActiveConfig>) {
        let has_backend = |name: &BackendName| config.backend(name).is_some();
        self.published.retain(has_backend);
        self.snapshots.retain(has_backend);
        self.statistics.retain(has_backend);
        self.metrics.retain(has_backend);
        self.candidates.retain(has_backend);
        let has_service = |name: &ServiceName| config.file.services.contains_key(name);
        self.records.retain(&config);
        self.published.retain_services(has_service);
        self.snapshots.services.retain(has_service);
        self.statistics.services.retain(has_service);

        self.active_config.send_replace(Some(config.clone()));

        let queue = &self.evaluation_queue;
        queue.urge(config.backends().map(|(name, ..)| name.clone()));
        queue.urge_services(config.file.services.keys().cloned());
    }

    fn announce_store_availability(&self, is_available: bool) {
        self.published.set_store_unavailable(!is_available);
    }
}
