//! Turns the samples in agents' reports into statistics.
//!
//! [`statistics`] adds up the samples of this replica's agents. When the coordinator evaluates a
//! backend, it exchanges these sums with the other replicas through the store, and leaves the
//! fleet-wide result in [`snapshots`].

pub(crate) mod evaluation_queue;
pub(crate) mod proxy_outcomes;
pub(crate) mod report_requests;
pub(crate) mod route_usage;
pub(crate) mod snapshots;
pub(crate) mod statistics;
pub(crate) mod traffic;

use self::{
    evaluation_queue::EvaluationQueue, proxy_outcomes::RecentProxyOutcomes,
    report_requests::ReportRequester, route_usage::RouteUsage, snapshots::Snapshots,
    statistics::Statistics, traffic::FleetTraffic,
};
use crate::state::StateContext;

/// The handles that this part of the control plane needs.
pub(crate) trait AggregationContext: StateContext {
    /// The sums of the samples from this replica's agents.
    fn statistics(&self) -> &Statistics;
    /// The fleet-wide statistics and state of each backend and service, as last evaluated.
    fn snapshots(&self) -> &Snapshots;
    /// The whole fleet's statistics by endpoint, and by route and method.
    fn traffic(&self) -> &FleetTraffic;
    /// The routes that are in use.
    fn route_usage(&self) -> &RouteUsage;
    /// The recent request outcomes at Envoys and HAProxys.
    fn proxy_outcomes(&self) -> &RecentProxyOutcomes;
    /// The backends that agents have been asked to report on immediately.
    fn report_requests(&self) -> &ReportRequester;
    /// The backends and services that must be evaluated immediately.
    fn evaluation_queue(&self) -> &EvaluationQueue;
}
