//! Divides a backend's concurrency limit among priorities and agents, so that important requests at
//! any agent are served first.

use super::{Demand, DemandTracker, LearnedState, demand::RANKS};

/// An agent's queue holds excess requests for as long as the backend needs for this many of the agent's
/// requests, within [`BRIDGE`]. A shorter queue would run empty whenever arrivals pause by chance.
const BRIDGED_REQUESTS: f64 = 3.0;
const BRIDGE: [f64; 2] = [0.05, 0.85];

/// In a sustained overload, agents queue at least this multiple of the requests that are certain to be
/// served. The surplus keeps the backend busy, and must be larger if each agent has few requests.
const QUEUED: f64 = 1.2;

/// An active concurrency limit for one backend.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Limit {
    /// The size of the concurrency limit, and the learned state that it is based on.
    pub memory: LearnedState,
    /// The combined demand of all agents for the backend, which determines each agent's share of
    /// the concurrency limit.
    pub demand: Demand,
    /// The latency of the most recent requests in seconds, excluding time queued at agents.
    pub latency: f64,
    /// The share of the demand that is served. This stays 1 until requests are rejected or clients
    /// give up.
    pub share: f64,
    /// The requests per second allowed beyond the concurrency limit, to detect when an unresponsive
    /// backend recovers.
    pub(super) probes: f64,
    /// The requests per second that the backend serves during a sustained overload. Infinite at
    /// other times.
    pub(super) capacity: f64,
    pub(super) client_timeout: Option<f64>,
    /// Whether the backend may have idle workers. No request is rejected on arrival then, because a test
    /// may soon find room for it.
    pub(super) may_rise: bool,
}

/// One agent's share of a backend's concurrency limit ([`Limit`]). Arrays are indexed by request
/// priority.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Grant {
    /// The mean number of requests that the agent may have in flight.
    pub slots: f64,
    /// For each priority, the probability that a request may be sent. It applies only if the
    /// agent's share of the concurrency limit is less than one slot. Such an agent sends only one
    /// request at a time.
    pub chance: [f64; 4],
    /// For each priority, the share of requests that can expect to be served if they wait in the
    /// agent's queue. This is below 1 only during a sustained overload.
    pub served: [f64; 4],
    /// For each priority, the share of requests that are rejected on arrival unless a slot is free. This
    /// is above 0 only during a sustained overload.
    pub rejected: [f64; 4],
    /// The seconds for which the queue must hold excess requests to keep the backend busy. Older control
    /// planes do not send it.
    pub bridge: Option<f64>,
    /// The requests per second that the agent may send beyond its concurrency limit, to detect when
    /// an unresponsive backend recovers.
    pub probes: f64,
    /// The latency of the backend's most recent requests in seconds, excluding time queued at
    /// agents. Copied from [`Limit::latency`].
    pub latency: f64,
    /// The backend's latency without queueing, in seconds. Copied from [`LearnedState::base`].
    pub base: f64,
    /// The time after which most clients give up, in seconds, if that has been observed.
    pub client_timeout: Option<f64>,
}

impl Grant {
    /// Adapts this grant to the arrivals that an agent's `meter` has sampled in each time step. Its queue must
    /// bridge the gaps between groups of requests. If those are long, any request may be needed to keep the
    /// backend busy, so none is rejected on arrival.
    #[must_use]
    pub fn for_arrivals(mut self, meter: &DemandTracker) -> Self {
        self.bridge = self
            .bridge
            .map(|bridge| (bridge * meter.group_size()).min(BRIDGE[1]));
        if self.bridge.is_some_and(|bridge| bridge >= BRIDGE[1]) {
            self.rejected = [0.0; 4];
        }
        self
    }

    /// Returns the seconds that a request can queue and still get its response before the client gives
    /// up, or `None` if no client timeout has been observed.
    pub fn spare_time(&self) -> Option<f64> {
        self.client_timeout
            .map(|timeout| (timeout - self.latency).max(timeout / 10.0))
    }

    /// Returns the seconds after which a queued request of the given priority is rejected, if not all
    /// such requests can be served. The wait is up to three times longer if most of them are served,
    /// because the queue must then bridge the gaps between arrivals to keep the backend busy.
    pub fn excess_wait(&self, priority: usize) -> f64 {
        let rejected = (1.0 - self.served[priority]).clamp(0.2, 0.6);
        let wait = (self.bridge.unwrap_or(BRIDGE[1]) + self.base / 4.0) * 0.6 / rejected;
        self.spare_time()
            .map_or(wait, |spare| wait.min(0.75 * spare))
    }
}

impl Limit {
    /// Returns one agent's share of this concurrency limit. `meter` tracks that agent's demand for
    /// the backend.
    pub fn grant(&self, meter: &DemandTracker) -> Grant {
        let slots = self.memory.slots;
        let all = &self.demand;
        let own = &meter.demand;
        let needed = fill(slots, &all.need)
            .into_iter()
            .zip(own.need)
            .map(|(share, need)| share * need);
        // Compute each agent's allowance of the unused concurrency slots. Dividing by the square
        // root of the number of agents gives each more than an equal share. This is safe because
        // few agents have a burst at the same time.
        let spare = (slots - all.need.iter().sum::<f64>()).max(0.0) / all.agents.max(1.0).sqrt();
        // Compute the request rate that the limit allows: the current throughput, plus enough to
        // fill the free slots within one response time (at least one second).
        let within = self.latency.max(1.0);
        let rate = all.answered + (slots - all.in_flight) / within;
        let gap = all.agents.max(1.0) / all.answered.max(0.1);
        let queued = if self.may_rise {
            f64::INFINITY
        } else {
            self.capacity * (QUEUED + gap.sqrt())
        };
        let by_priority =
            |shares: [f64; RANKS]| std::array::from_fn(|priority| shares[meter.rank(priority)]);
        Grant {
            slots: needed.sum::<f64>() + spare,
            chance: by_priority(fill(rate, &all.wanted)),
            served: by_priority(fill(self.capacity, &all.wanted)),
            rejected: by_priority(fill(queued, &all.wanted)).map(|share| 1.0 - share),
            bridge: Some((BRIDGED_REQUESTS * gap).clamp(BRIDGE[0], BRIDGE[1])),
            probes: self.probes / all.agents.max(1.0),
            latency: self.latency,
            base: self.memory.base,
            client_timeout: self.client_timeout,
        }
    }

    /// Returns the share of requests that are rejected, for each priority.
    pub fn refused(&self) -> [f64; 4] {
        let wanted = self.demand.wanted;
        let served = fill(self.capacity, &self.demand.wanted);
        std::array::from_fn(|priority| {
            let ranks = [2 * priority, 2 * priority + 1];
            let refused: f64 = ranks
                .iter()
                .map(|&rank| wanted[rank] * (1.0 - served[rank]))
                .sum();
            refused / (wanted[ranks[0]] + wanted[ranks[1]]).max(0.1)
        })
    }
}

/// Allocates the capacity `room` to classes of requests (`ranks`), most important first. Returns
/// the share of each class's demand that fits.
fn fill(mut room: f64, ranks: &[f64; RANKS]) -> [f64; RANKS] {
    ranks.map(|wanted| {
        let share = (room / wanted.max(f64::MIN_POSITIVE)).clamp(0.0, 1.0);
        room -= wanted;
        share
    })
}
