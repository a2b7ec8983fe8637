//! What a driver tells the controller: figures for every look, and answers to occasional questions.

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

/// Agents with demand that one replica lists; enough to prefer a POP that has not tried yet.
pub const CANDIDATES_TOLD: usize = 8;

/// One backend's figures, over all agents that the driver knows of.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Observations<'a> {
    /// Outcomes of requests.
    pub view: &'a FleetView,
    /// Uniform in [0, 1): spreads open periods.
    pub jitter: f64,
    /// The part of `view` from the driver's own agents; `None`: no baseline is learned.
    pub own_view: Option<&'a FleetView>,
    /// Requests refused by the throttle, the ramp and agents' limits, as for [`Load::of`]; `None`:
    /// nothing is metered.
    pub metered: Option<&'a Window>,
    /// Demand that the plan sent here, requests a second.
    pub directed: ByPriority,
    /// Requests a second that want the backend; `None`: not known, so only trials close it.
    pub demand: Option<f64>,
    /// Agents with demand, at most [`CANDIDATES_TOLD`] of each replica.
    pub wanting: &'a [TrialCandidate],
    /// The largest Retry-After that an agent saw, and the largest that another one did.
    pub retry_after: [Option<Duration>; 2],
    /// Agents whose local breakers are open.
    pub open_locally: u32,
    /// How long requests have waited since the last look; `None`: the queue is not measured.
    pub waits: Option<&'a Waits>,
    /// Instead of `waits`: the queue as another controller measures it.
    pub queue: Option<QueueState>,
    /// Requests that would wait longer are refused; `None`: callers show how long they wait.
    pub latency_target: Option<Duration>,
    /// The share of the demand that is served under a [learned limit](crate::backpressure).
    pub served_share: f64,
    /// Some agents keep no learned limit, so a share of the demand must keep their part of the queue short.
    pub needs_share: bool,
    /// The service's other regions.
    pub elsewhere: Elsewhere,
    /// How often endpoints are probed; `None` without health checks.
    pub check_interval: Option<Duration>,
    /// Set while no agent uses or wants the backend: the time between looks then. A report must wake
    /// the driver.
    pub idle_interval: Option<Duration>,
}

impl<'a> Observations<'a> {
    /// Outcomes, and nothing else.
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

    /// The Retry-After to go by. One agent's value may be wrong: it counts where another saw as
    /// much, or where no other uses the backend.
    pub fn believed_retry_after(&self) -> Option<Duration> {
        let [largest, confirmed] = self.retry_after;
        let served: u32 = self.view.pops.iter().map(|pop| pop.agents).sum();
        // While it is open no request is served, but others still want it.
        let is_only_user = served <= 1 && self.wanting.len() <= 1;
        if is_only_user { largest } else { confirmed }
    }

    /// Whether it is known that no request wants the backend.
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

/// Facts that a look seldom needs and that may cost a pass over all agents or backends, so the
/// controller asks for them. `()` is a driver without agents and without other backends.
pub trait Surroundings {
    /// The driver's own agents that want the backend and can be sent a lease. Those that wanted it
    /// some seconds ago have a demand of 0.
    fn trial_candidates(&self, now: Timestamp) -> Vec<TrialCandidate>;

    /// An id that no other lease has.
    fn lease_id(&self) -> String;

    /// For how long after `since` an agent has reported that none of its requests is in flight.
    fn idle_for(&self, _agent: &AgentId, _since: Timestamp) -> Duration {
        Duration::ZERO
    }

    /// When a health check last succeeded, at a POP or anywhere.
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

    /// Whether so many other services are down in the backend's [region](crate::region) that it is down itself.
    fn is_region_down(&self, _now: Timestamp) -> bool {
        false
    }

    /// Whether its endpoints were [replaced](crate::endpoints::are_replaced) since the last look.
    fn has_new_endpoints(&self) -> bool {
        false
    }

    /// Whether a drill that has ended left the breaker as it is.
    fn is_left_by_drill(&self, _breaker: &Breaker, _now: Timestamp) -> bool {
        false
    }

    /// Whether nothing could be decided until a moment ago, so that agents went on by themselves.
    fn has_been_away(&self) -> bool {
        false
    }

    /// Whether agents can be asked for reports.
    fn can_ask(&self) -> bool {
        false
    }

    /// Whether this driver sets the throttle. Only one of several replicas may, or
    /// they would keep correcting each other.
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
