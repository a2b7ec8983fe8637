//! Gives each part of the control plane the handles that its context trait asks for.

use std::sync::Arc;

use fleet_rules::{BackendName, ids::ServiceName};
use rampmeter_api::v1;
use tokio::sync::watch;

use super::Plane;
use crate::{
    agent_streams::{StreamContext, adapters::Adapters, handshake::rate_limit::HelloLimit},
    aggregation::{
        AggregationContext, evaluation_queue::EvaluationQueue, proxy_outcomes::RecentProxyOutcomes,
        report_requests::ReportRequester, route_usage::RouteUsage, snapshots::Snapshots,
        statistics::Statistics, traffic::FleetTraffic,
    },
    auth::{Access, AuthContext},
    decisions::{
        DecisionContext, autoscaling::needed::EndpointsNeeded, candidate::Candidates,
        concurrency_limits::ConcurrencyLimits, ejections::FleetEjections, kinds::MovedKinds,
        published::PublishedDecisions, quotas::Quotas, rollouts::Rollouts,
        shared_resources::SharedResources, standbys::Standbys, write_regions::WriteRegions,
    },
    recovery::{RecoveryContext, backup::Backups},
    reporting::{ReportingContext, graphs::Graphs, incidents::Incidents, what_if::WhatIf},
    state::{
        StateContext,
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

impl StateContext for Plane {
    fn name(&self) -> &ReplicaId {
        &self.name
    }

    fn clock(&self) -> &Clock {
        &self.clock
    }

    fn store(&self) -> &dyn Store {
        self.store.as_ref()
    }

    fn store_name(&self) -> &str {
        &self.store_name
    }

    fn store_up(&self) -> &watch::Sender<bool> {
        &self.store_up
    }

    fn store_history(&self) -> &StoreHistory {
        &self.store_history
    }

    fn isolation(&self) -> &watch::Sender<Option<Arc<Isolation>>> {
        &self.isolation
    }

    fn replica_status(&self) -> &watch::Sender<Arc<v1::ReplicaStatus>> {
        &self.replica_status
    }

    fn region(&self) -> &str {
        &self.region
    }

    fn active_config(&self) -> &watch::Sender<Option<Arc<ActiveConfig>>> {
        &self.active_config
    }

    fn config_locks(&self) -> &ConfigLocks {
        &self.config_locks
    }

    fn fleet_identity(&self) -> &watch::Sender<Option<Arc<Identity>>> {
        &self.identity
    }

    fn journal(&self) -> &Journal {
        &self.journal
    }

    fn sessions(&self) -> &Sessions {
        &self.agents
    }

    fn peers(&self) -> &Peers {
        &self.peers
    }

    fn agent_copies(&self) -> &AgentCopies {
        &self.held
    }

    fn failed_trials(&self) -> &FailedTrials {
        &self.failed_trials
    }

    fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    fn shutting_down(&self) -> &watch::Sender<bool> {
        &self.ending
    }

    fn switch_config(&self, config: Arc<ActiveConfig>) {
        let has_backend = |name: &BackendName| config.backend(name).is_some();
        self.published().retain(has_backend);
        self.snapshots().retain(has_backend);
        self.statistics().retain(has_backend);
        self.metrics().retain(has_backend);
        self.candidates().retain(has_backend);
        let has_service = |name: &ServiceName| config.file.services.contains_key(name);
        self.published().retain_services(has_service);
        self.snapshots().services.retain(has_service);
        self.statistics().services.retain(has_service);

        self.active_config.send_replace(Some(config.clone()));

        let queue = self.evaluation_queue();
        queue.urge(config.backends().map(|(name, ..)| name.clone()));
        queue.urge_services(config.file.services.keys().cloned());
    }

    fn announce_store_availability(&self, is_available: bool) {
        self.published().set_store_unavailable(!is_available);
    }
}

impl AuthContext for Plane {
    fn access(&self) -> &Access {
        &self.access
    }
}

impl AggregationContext for Plane {
    fn statistics(&self) -> &Statistics {
        &self.figures
    }

    fn snapshots(&self) -> &Snapshots {
        &self.board
    }

    fn traffic(&self) -> &FleetTraffic {
        &self.traffic
    }

    fn route_usage(&self) -> &RouteUsage {
        &self.route_usage
    }

    fn proxy_outcomes(&self) -> &RecentProxyOutcomes {
        &self.proxy_outcomes
    }

    fn report_requests(&self) -> &ReportRequester {
        &self.asked
    }

    fn evaluation_queue(&self) -> &EvaluationQueue {
        &self.mailbox
    }
}

impl DecisionContext for Plane {
    fn published(&self) -> &PublishedDecisions {
        &self.table
    }

    fn settled(&self) -> &watch::Sender<bool> {
        &self.settled
    }

    fn concurrency_limits(&self) -> &ConcurrencyLimits {
        &self.concurrency_limits
    }

    fn ejections(&self) -> &FleetEjections {
        &self.ejections
    }

    fn write_regions(&self) -> &WriteRegions {
        &self.write_regions
    }

    fn standbys(&self) -> &Standbys {
        &self.standbys
    }

    fn moved_kinds(&self) -> &MovedKinds {
        &self.moved_kinds
    }

    fn shared_resources(&self) -> &SharedResources {
        &self.shared_resources
    }

    fn endpoints_needed(&self) -> &EndpointsNeeded {
        &self.endpoints_needed
    }

    fn quotas(&self) -> &Quotas {
        &self.quotas
    }

    fn rollouts(&self) -> &Rollouts {
        &self.rollouts
    }

    fn candidates(&self) -> &Candidates {
        &self.candidates
    }

    fn config_file(&self) -> &watch::Sender<FileStanding> {
        &self.config_file
    }

    fn config_rejected(&self) -> &watch::Sender<bool> {
        &self.config_refused
    }

    fn new_events(&self) -> &watch::Sender<u64> {
        &self.news
    }
}

impl RecoveryContext for Plane {
    fn backups(&self) -> &Backups {
        &self.backups
    }
}

impl StreamContext for Plane {
    fn hello_limit(&self) -> &HelloLimit {
        &self.hellos
    }

    fn adapters(&self) -> &Adapters {
        &self.adapters
    }
}

impl ReportingContext for Plane {
    fn graphs(&self) -> &Graphs {
        &self.graphs
    }

    fn incidents(&self) -> &Incidents {
        &self.incidents
    }

    fn what_if(&self) -> &WhatIf {
        &self.what_if
    }
}
