//! Makes the fleet's decisions from the aggregated statistics.
//!
//! The [`coordinator`] opens and closes breakers and plans failover. Each of its decisions is first
//! written to the store ([`commit`]), and then added to the table that the agent streams send
//! ([`published`]). The other modules decide on limits, quotas, health checks, splits and changes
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
pub(crate) mod rollouts;
pub(crate) mod shared_resources;
pub(crate) mod splits;
pub(crate) mod standbys;
pub(crate) mod write_regions;

use tokio::sync::watch;

use self::{
    autoscaling::needed::EndpointsNeeded, candidate::Candidates,
    concurrency_limits::ConcurrencyLimits, ejections::FleetEjections,
    published::PublishedDecisions, quotas::Quotas, rollouts::Rollouts,
    shared_resources::SharedResources, standbys::Standbys, write_regions::WriteRegions,
};
use crate::{aggregation::AggregationContext, store::FileStanding};

/// The handles that this part of the control plane needs.
pub(crate) trait DecisionContext: AggregationContext {
    /// The active decisions, which the agent streams send.
    fn published(&self) -> &PublishedDecisions;
    /// Whether start-up has finished, so that this replica may send decisions.
    fn settled(&self) -> &watch::Sender<bool>;
    /// The learned concurrency limits.
    fn concurrency_limits(&self) -> &ConcurrencyLimits;
    /// The endpoints that the fleet has ejected.
    fn ejections(&self) -> &FleetEjections;
    /// The kinds of request that the fleet sends to other regions.
    fn moved_kinds(&self) -> &kinds::MovedKinds;
    /// The idle backends, and the results of connection checks.
    fn standbys(&self) -> &Standbys;
    /// The switches of write regions, and the results of role checks.
    fn write_regions(&self) -> &WriteRegions;
    /// The agents' use of the resources that the whole fleet shares.
    fn shared_resources(&self) -> &SharedResources;
    /// The demand on each quota.
    fn endpoints_needed(&self) -> &EndpointsNeeded;
    fn quotas(&self) -> &Quotas;
    /// The current stage of the running rollout.
    fn rollouts(&self) -> &Rollouts;
    /// The breakers of the candidate configuration.
    fn candidates(&self) -> &Candidates;
    /// The status of the fleet file on this replica's disk.
    fn config_file(&self) -> &watch::Sender<FileStanding>;
    /// Whether the fleet file on this replica's disk was rejected.
    fn config_rejected(&self) -> &watch::Sender<bool>;
    /// A counter that increases whenever the store may have new events.
    fn new_events(&self) -> &watch::Sender<u64>;
}
