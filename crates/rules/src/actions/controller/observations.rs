//! The controller's inputs: statistics supplied for every evaluation, and a trait for facts that
//! are too expensive to supply every time.

use std::time::Duration;

use crate::{
    breaker::{Breaker, TrialCandidate},
    evidence::Suspect,
    ids::{AgentId, PopId},
    queue::{Elsewhere, QueueState},
    shed::ByPriority,
    throttle::Load,
    time::Timestamp,
    verdict::FleetView,
    waits::Waits,
    window::Window,
};

/// The maximum number of agents that one replica lists as able to send a trial request, which tests
/// a backend for recovery. This many are enough to find an agent in a point of presence (POP) that
/// has not sent a trial yet.
pub const CANDIDATES_TOLD: usize = 8;

/// The statistics from which the controller makes decisions about one backend, combined over all
/// known agents.
#[derive(Debug, Clone)]
pub struct Observations<'a> {
    /// The backend's recent request outcomes, grouped by point of presence (POP).
    pub view: &'a FleetView,
    /// A uniform random number in [0, 1), used to vary how long the breaker stays open.
    pub jitter: f64,
    /// The request outcomes reported by this replica's own agents, from which the backend's normal
    /// failure rates are learned. If `None`, nothing is learned.
    pub own_view: Option<&'a FleetView>,
    /// The requests that agents rejected themselves because of the throttle, a recovery ramp or
    /// their own limits. [`Load::of`] needs these to compute the full demand. If `None`, the
    /// backend is never throttled.
    pub throttled: Option<&'a Window>,
    /// The demand that the failover plan sends to this backend, in requests per second.
    pub directed: ByPriority,
    /// The requests per second destined for the backend. If unknown (`None`), an open breaker can
    /// only be closed by successful trial requests, never because of a lack of traffic.
    pub demand: Option<f64>,
    /// The agents that have requests for the backend and could therefore send a trial request. Each
    /// replica lists at most [`CANDIDATES_TOLD`] agents.
    pub wanting: &'a [TrialCandidate],
    /// The two longest `Retry-After` delays that the backend sent, longest first, each reported by
    /// a different agent. The second is used to confirm the first, because a single agent's value
    /// may be wrong.
    pub retry_after: [Option<Duration>; 2],
    /// The number of agents whose local breakers are open.
    pub open_locally: u32,
    /// The request latencies observed since the last evaluation, or `None` if the queue is not
    /// measured.
    pub waits: Option<&'a Waits>,
    /// The state of the backend's queue, if it has already been measured elsewhere. Supply either
    /// this or the raw latencies in `waits`.
    pub queue: Option<QueueState>,
    /// The latency that the backend should stay below. Requests are rejected as needed to meet this
    /// target. If `None`, the target is learned from how long clients wait before giving up.
    pub latency_target: Option<Duration>,
    /// The share of requests that the backend serves under its [learned concurrency
    /// limit](crate::backpressure), from 0 to 1.
    pub served_share: f64,
    /// Whether some agents do not support the learned concurrency limit. Those agents need a
    /// throttle to keep the backend's queue short.
    pub needs_share: bool,
    /// The state of the service's other regions, to which this backend's traffic could fail over.
    pub elsewhere: Elsewhere,
    /// Whether the backend's errors mostly come from a service that it calls. That service has its own
    /// breaker and limit, so rejecting this backend's requests would only harm those that can succeed.
    pub fails_for_callee: bool,
    /// The interval between health checks of the endpoints, or `None` without health checks.
    pub check_interval: Option<Duration>,
    /// The interval between evaluations, set only while no agent has requests for the backend. The
    /// calling code must then start an evaluation when a report arrives.
    pub idle_interval: Option<Duration>,
}

impl<'a> Observations<'a> {
    /// Creates observations that contain only request outcomes.
    pub fn new(view: &'a FleetView, jitter: f64) -> Self {
        Self {
            view,
            jitter,
            own_view: None,
            throttled: None,
            directed: ByPriority::default(),
            demand: None,
            wanting: &[],
            retry_after: [None; 2],
            open_locally: 0,
            waits: None,
            queue: None,
            latency_target: None,
            served_share: 1.0,
            needs_share: true,
            elsewhere: Elsewhere::default(),
            fails_for_callee: false,
            check_interval: None,
            idle_interval: None,
        }
    }

    /// Returns the backend's `Retry-After`, if it can be trusted. One agent's value may be wrong,
    /// so this is the longest delay that at least two agents have seen. If only one agent uses the
    /// backend, its value is used.
    pub fn believed_retry_after(&self) -> Option<Duration> {
        let [largest, confirmed] = self.retry_after;
        let served: u32 = self.view.pops.iter().map(|pop| pop.agents).sum();
        // Check whether at most one agent uses the backend. Check the agents that want to send
        // requests as well as those that did, because no agent sends any while the breaker is open.
        let is_only_user = served <= 1 && self.wanting.len() <= 1;
        if is_only_user { largest } else { confirmed }
    }

    /// Returns whether the demand for the backend is known to be zero.
    pub(super) fn has_no_demand(&self) -> bool {
        self.demand.is_some_and(|demand| demand <= 0.0)
    }

    pub(super) fn load(
        &self,
        suspects: &[Suspect],
        since: Timestamp,
        now: Timestamp,
    ) -> Option<Load> {
        let load = |throttled| Load::of(self.view, throttled, self.directed, suspects, since, now);
        self.throttled.map(load)
    }
}

/// Facts about agents and other backends that the breaker's controller queries only when needed,
/// because they are rarely used and can be expensive to compute. The implementation for `()` has no
/// agents and no other backends.
pub trait Surroundings {
    /// Returns the connected agents that could be chosen to send a trial request, because they have
    /// requests for the backend. An agent whose last request was several seconds ago is listed with
    /// a demand of 0.
    fn trial_candidates(&self, now: Timestamp) -> Vec<TrialCandidate>;

    /// Returns a unique ID for a new lease, which is a permission to send one trial request.
    fn lease_id(&self) -> String;

    /// Returns how long the agent has been reporting no requests in flight, counting only the time
    /// after `since`. Used to withdraw permission to send a trial request from an idle agent.
    fn idle_for(&self, _agent: &AgentId, _since: Timestamp) -> Duration {
        Duration::ZERO
    }

    /// Returns when a health check of the backend last succeeded at the given point of presence
    /// (POP). If `_pop` is `None`, checks at any POP count.
    fn probe_succeeded(&self, _pop: Option<&PopId>) -> Option<Timestamp> {
        None
    }

    /// Returns whether the health checks at the given point of presence (POP) find every endpoint
    /// of the backend unhealthy.
    fn is_unhealthy_at(&self, _pop: &PopId) -> bool {
        false
    }

    /// Returns whether one more breaker may open without exceeding the [cap on recently opened
    /// breakers](crate::blast_radius).
    fn may_open(&self, _now: Timestamp) -> bool {
        true
    }

    /// Returns whether so many other services are down in the backend's [region](crate::region)
    /// that the whole region counts as down.
    fn is_region_down(&self, _now: Timestamp) -> bool {
        false
    }

    /// Returns whether the backend's endpoints were [replaced](crate::endpoints::are_replaced)
    /// since the last evaluation.
    fn has_new_endpoints(&self) -> bool {
        false
    }

    /// Returns whether no request may use the backend, because another region has the writes. No trial
    /// could close its breaker, so that is reset, and checks watch the backend like any idle standby.
    fn is_out_of_use(&self) -> bool {
        false
    }

    /// Returns whether the breaker's current state was caused by a drill (an exercise with injected
    /// faults) that has now ended. Such a breaker is reset.
    fn is_left_by_drill(&self, _breaker: &Breaker, _now: Timestamp) -> bool {
        false
    }

    /// Returns whether the control plane has only just resumed making decisions. Agents were
    /// relying on their local breakers until then, so the stored breaker may be out of date.
    fn was_unreachable(&self) -> bool {
        false
    }

    /// Returns whether the controller can ask agents to report their request outcomes immediately,
    /// without waiting for their next regular report.
    fn can_ask(&self) -> bool {
        false
    }

    /// Returns whether this replica is the one that sets the backend's throttle. Only one replica
    /// may set it, because several would keep undoing each other's changes.
    fn throttles(&self) -> bool {
        true
    }
}

impl Surroundings for () {
    fn trial_candidates(&self, _now: Timestamp) -> Vec<TrialCandidate> {
        Vec::new()
    }

    fn lease_id(&self) -> String {
        String::new()
    }
}
