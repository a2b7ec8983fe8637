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

use std::sync::Arc;

use self::{
    evaluation_queue::EvaluationQueue, proxy_outcomes::RecentProxyOutcomes,
    report_requests::ReportRequester, route_usage::RouteUsage, snapshots::Snapshots,
    statistics::Statistics, traffic::FleetTraffic,
};
use crate::state::StateContext;

/// This part's data, which dereferences to the part below it.
pub struct AggregationContext {
    state: Arc<StateContext>,
    /// The sums of the samples from this replica's agents.
    pub(crate) statistics: Statistics,
    /// The fleet-wide statistics and state of each backend and service, as last evaluated.
    pub(crate) snapshots: Snapshots,
    /// The whole fleet's statistics by endpoint, and by route and method.
    pub(crate) traffic: FleetTraffic,
    /// The routes that are in use.
    pub(crate) route_usage: RouteUsage,
    /// The recent request outcomes at Envoys and HAProxys.
    pub(crate) proxy_outcomes: RecentProxyOutcomes,
    /// The backends that agents have been asked to report on immediately.
    pub(crate) report_requests: ReportRequester,
    /// The backends and services that must be evaluated immediately.
    pub(crate) evaluation_queue: EvaluationQueue,
}

impl AggregationContext {
    pub(crate) fn new(state: Arc<StateContext>) -> Arc<Self> {
        Arc::new(Self {
            state,
            statistics: Statistics::default(),
            snapshots: Snapshots::default(),
            traffic: FleetTraffic::default(),
            route_usage: RouteUsage::default(),
            proxy_outcomes: RecentProxyOutcomes::default(),
            report_requests: ReportRequester::default(),
            evaluation_queue: EvaluationQueue::default(),
        })
    }
}

builds_on!(AggregationContext, state: StateContext);
