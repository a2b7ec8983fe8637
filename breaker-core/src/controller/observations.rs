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
    vantage::FleetView,
    waits::Waits,
    window::Window,
};

/// The maximum number of agents that one replica lists as candidates for a trial request. A list of
/// this size is enough to find an agent in a POP that has not sent a trial yet.
pub const CANDIDATES_TOLD: usize = 8;

/// One backend's statistics, over all agents that the calling code knows about.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Observations<'a> {
    /// The recent request outcomes, by POP.
    pub view: &'a FleetView,
    /// A uniform random number in [0, 1), used to jitter the open period.
    pub jitter: f64,
    /// The part of `view` reported by this replica's own agents. If `None`, no baseline is learned.
    pub own_view: Option<&'a FleetView>,
    /// The requests rejected by the throttle, the ramp and agents' limits, as passed to
    /// [`Load::of`]. If `None`, the backend is never throttled.
    pub metered: Option<&'a Window>,
    /// The demand that the failover plan sends to this backend, in requests per second.
    pub directed: ByPriority,
    /// The requests per second destined for the backend. If unknown (`None`), only trial requests
    /// can close the breaker.
    pub demand: Option<f64>,
    /// The agents that have requests for the backend, at most [`CANDIDATES_TOLD`] per replica.
    pub wanting: &'a [TrialCandidate],
    /// The longest `Retry-After` that any agent received from the backend, and the longest that any
    /// other agent received. The second value is used to confirm the first.
    pub retry_after: [Option<Duration>; 2],
    /// The number of agents whose local breakers are open.
    pub open_locally: u32,
    /// The request latencies observed since the last evaluation, or `None` if the queue is not
    /// measured.
    pub waits: Option<&'a Waits>,
    /// The queue state as measured by another controller, supplied instead of `waits`.
    pub queue: Option<QueueState>,
    /// The latency beyond which requests are rejected. If `None`, the target is learned from how
    /// long clients wait before giving up.
    pub latency_target: Option<Duration>,
    /// The share of the demand that is served under a [learned limit](crate::backpressure).
    pub served_share: f64,
    /// Whether some agents do not support the learned concurrency limit. Those agents need a
    /// throttle to keep the backend's queue short.
    pub needs_share: bool,
    /// The state of the service's other regions.
    pub elsewhere: Elsewhere,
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
            metered: None,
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
        // Count the agents that want to send requests as well as those that did, because no agent
        // sends any while the breaker is open.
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
        let load = |metered| Load::of(self.view, metered, self.directed, suspects, since, now);
        self.metered.map(load)
    }
}

/// Facts that the controller queries on demand, because it rarely needs them and they may require a
/// pass over all agents or backends. The implementation for `()` has no agents and no other
/// backends.
pub trait Surroundings {
    /// Returns the connected agents that have requests for the backend and can be sent a trial
    /// lease. Agents whose last request was several seconds ago have a demand of 0.
    fn trial_candidates(&self, now: Timestamp) -> Vec<TrialCandidate>;

    /// Returns a unique ID for a new trial lease.
    fn lease_id(&self) -> String;

    /// Returns the length of time for which the agent has reported no requests in flight, counting
    /// only the time after `since`.
    fn idle_for(&self, _agent: &AgentId, _since: Timestamp) -> Duration {
        Duration::ZERO
    }

    /// Returns when a health check last succeeded at the given POP, or at any POP for `None`.
    fn probe_succeeded(&self, _pop: Option<&PopId>) -> Option<Timestamp> {
        None
    }

    /// Whether health checks find every endpoint unhealthy for a POP.
    fn is_unhealthy_at(&self, _pop: &PopId) -> bool {
        false
    }

    /// Whether the [blast-radius limit](crate::blast) lets one more backend open.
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

    /// Returns whether the breaker's current state was caused by a drill that has since ended.
    fn is_left_by_drill(&self, _breaker: &Breaker, _now: Timestamp) -> bool {
        false
    }

    /// Returns whether the control plane has only just resumed making decisions. Agents were
    /// relying on their local breakers until then, so the stored breaker may be out of date.
    fn has_been_away(&self) -> bool {
        false
    }

    /// Returns whether agents can be asked for immediate reports.
    fn can_ask(&self) -> bool {
        false
    }

    /// Returns whether this replica sets the throttle. Only one replica may do so, or the replicas
    /// would keep correcting each other.
    fn meters(&self) -> bool {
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
