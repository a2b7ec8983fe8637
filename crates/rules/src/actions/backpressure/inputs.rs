//! The inputs of the limit algorithm, and the learned state that replicas and agents hand over.

use super::{Capacity, Demand};

/// A request may queue inside a backend for `DELAY` seconds plus `DELAY_SHARE` of the base latency
/// (the latency without queueing). For example, a base latency of 1 s allows 0.55 s of queueing.
const DELAY_SHARE: f64 = 0.3;
const DELAY: f64 = 0.25;

/// A full backend needs this many queued requests for each agent and endpoint, even if all requests cost the same.
const SPARE_REQUESTS: f64 = 0.7;

/// The queue must hold at least this many seconds of work, because a free slot takes time to reach the next request.
const LEAST_DELAY: f64 = 0.02;

/// The minimum queueing delay allowed inside a backend, as a share of its latency without queueing.
/// This applies even if clients want faster responses, because a shorter queue would leave the
/// backend's workers idle.
const LEAST_DELAY_SHARE: f64 = 0.2;

/// What the limit algorithm has learned about a backend. Another replica or agent can
/// resume from this state instead of starting over.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct LearnedState {
    /// The concurrency limit, or 0 if nothing has been learned yet.
    pub slots: f64,
    /// The backend's latency without queueing, in seconds.
    pub base: f64,
    /// Whether the concurrency limit is being enforced.
    pub is_limiting: bool,
}

/// The estimates behind a limit. A replica that has them can take over without learning them again.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Estimates {
    /// The number of requests that the backend processes in parallel, or `None` if it has shown no queue.
    pub workers: Option<f64>,
    /// The base latency at which more requests in flight were last seen to bring no more responses.
    pub proven_at_base: f64,
    /// The backend's steady state, if it was seen before the limit began.
    pub normal: Option<Normal>,
    /// The backend's capacity, if an overload has shown it.
    pub capacity: Option<Capacity>,
}

/// A backend's steady state.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Normal {
    /// The seconds per response.
    pub latency: f64,
    /// The variance of the logarithm of a single request's latency.
    pub variance: f64,
    /// The mean number of requests in flight.
    pub in_flight: f64,
    /// The responses per second.
    pub rate: f64,
}

/// The inputs for computing a backend's concurrency limit, such as demand and the latency target.
/// Measurements of individual requests are supplied separately.
#[derive(Debug, Clone, Copy, Default)]
pub struct LimitInputs {
    /// The demand for the backend from the agents whose requests this replica or agent measures
    /// itself.
    pub own: Demand,
    /// The known or presumed demand of the agents whose requests are not measured here.
    pub others: Demand,
    /// The longest time, in seconds, that agents take to report a request. Newer requests are not
    /// evaluated yet, because their reports may still be missing.
    pub lag: f64,
    /// The longest recent latency that at least two agents have seen, or `None` if fewer than two
    /// agents use the backend. Measured latencies are capped at this value, so that one agent's
    /// broken network path does not look like a queue in the backend.
    pub confirmed: Option<f64>,
    /// The latency, in seconds, that responses should stay below (the service's
    /// `breaker.latency_target`), if one is configured.
    pub target: Option<f64>,
    /// The time after which most clients give up, in seconds, if that has been observed.
    pub patience: Option<f64>,
    /// The current Unix time in seconds. Replicas and agents test a backend's capacity by briefly
    /// changing their concurrency limits, and this shared clock makes them all do so at the same
    /// time.
    pub unix: f64,
    /// Whether the backend may also get requests from agents whose traffic is not reported to this
    /// replica or agent.
    pub is_partial: bool,
    /// A concurrency limit that was decided elsewhere, such as by another replica. If set, that
    /// limit is adopted instead of computing a new one.
    pub leader: Option<LearnedState>,
    /// The number of the backend's endpoints, or 0 if it is unknown.
    pub endpoints: u32,
    /// The number of endpoints that are not running, and the number of all endpoints.
    pub endpoints_down: (u32, u32),
    /// Whether the backend's breaker is open.
    pub is_down: bool,
    /// Whether a drill is running for the backend's service.
    pub in_drill: bool,
    /// Whether a [cap](super::Cap) applies. The capped requests then occupy workers that the limit does not count.
    pub is_capped: bool,
    /// The share of the backend's traffic that an agent without a control plane expects to send, above 0
    /// and up to 1. The agent then assumes that the other agents' traffic resembles its own, and learns
    /// the limit of the whole fleet. `others` is ignored, and `leader` must not be set.
    pub fleet_share: Option<f64>,
    /// The latency that the backend should have without a queue, if it may be in an overload whose
    /// beginning no replica saw. A much higher latency then starts a contingency limit.
    pub contingency_base: Option<f64>,
}

impl LimitInputs {
    /// Returns the demand of all agents.
    pub(super) fn fleet_demand(&self) -> Demand {
        let mut all = self.own;
        all += self.fleet_share.map_or(self.others, |share| {
            self.own.of_similar_agents(share.recip() - 1.0)
        });
        all
    }

    /// Estimates the requests in flight from all agents, at a time when the measured agents had `own`.
    pub(super) fn fleet_in_flight(&self, own: f64) -> f64 {
        let mean = self.own.mean_in_flight;
        match self.fleet_share {
            Some(share) => own + (share.recip() - 1.0) * mean,
            None => own * (1.0 + self.others.mean_in_flight / mean.max(0.1)),
        }
    }

    /// Returns how many slots of `limit` are expected to be unused, because they are on their way to
    /// the agents that have requests.
    pub(super) fn idle_slots(&self, limit: f64) -> f64 {
        (self.own.agents + self.others.agents - 2.0)
            .max(0.0)
            .min(limit)
            .sqrt()
            * 1.5
    }

    /// Returns the shortest queueing delay that keeps the workers of a full backend busy.
    /// That takes a few spare requests for each agent and endpoint, and more if the
    /// logarithms of their latencies have a high `variance`.
    pub(super) fn needed_delay(&self, base: f64, variance: f64, all: &Demand) -> f64 {
        let spare = (all.agents + f64::from(self.endpoints)) * (SPARE_REQUESTS + 2.0 * variance);
        let delay = (spare / all.answered.max(0.1)).max(LEAST_DELAY);
        self.allowed(base).min(DELAY_SHARE * base + delay)
    }

    /// Returns how long requests may queue inside a backend whose latency without queueing is
    /// `base`. Queueing may normally use at most a third of the time between `base` and the client
    /// timeout or latency target.
    pub(super) fn allowed(&self, base: f64) -> f64 {
        let longest = self
            .target
            .into_iter()
            .chain(self.patience)
            .fold(f64::INFINITY, f64::min);
        (DELAY_SHARE * base + DELAY)
            .min((longest - base) / 3.0)
            .max(LEAST_DELAY_SHARE * base)
    }
}
