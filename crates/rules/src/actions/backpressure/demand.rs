//! Tracks agents' demand for a backend: request rates, requests in flight and queued requests. The
//! concurrency limit is divided according to this demand.

use std::ops::AddAssign;

/// The number of classes (ranks) by which requests are ordered when they compete for concurrency
/// slots. Each of the four priorities has two ranks: first the region's normal traffic, then
/// failover traffic.
pub(super) const RANKS: usize = 8;

/// The periods, in seconds, over which request rates (`RATE_SPAN`) and the number of concurrency
/// slots that requests need (`NEED_SPAN`) are averaged.
pub(super) const RATE_SPAN: f64 = 2.0;
const NEED_SPAN: f64 = 0.4;

/// The size of groups of requests is averaged over about fifty samples.
const KEPT_PER_SAMPLE: f64 = 0.98;

/// A sample of one agent's requests to one backend. Arrays are indexed by priority, most important
/// first.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Sample {
    /// The number of requests that the agent wanted to send to the backend since the last sample,
    /// for each priority.
    pub wanted: [f64; 4],
    /// The number of requests that the backend served since the last sample.
    pub answered: f64,
    /// The number of requests that were rejected or abandoned after queueing, since the last
    /// sample.
    pub unserved: f64,
    /// The number of requests that the agent currently has in flight to the backend, for each
    /// priority.
    pub in_flight: [f64; 4],
    /// The number of requests that are currently waiting in the agent's queue, for each priority.
    pub waiting: [f64; 4],
    /// Whether the agent prefers another region and uses this backend only for failover.
    pub is_standby: bool,
}

/// The combined demand of any number of agents for one backend.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Demand {
    /// The requests per second that agents want to send to the backend. There are two entries for
    /// each priority: first normal traffic, then failover traffic.
    pub wanted: [f64; RANKS],
    /// The requests per second that the backend serves.
    pub answered: f64,
    /// The requests per second that are rejected or abandoned after queueing.
    pub unserved: f64,
    /// The number of concurrent requests that the backend would have to accept to serve the demand.
    /// There are two entries for each priority: first normal traffic, then failover traffic.
    pub need: [f64; RANKS],
    /// The number of requests currently in flight.
    pub in_flight: f64,
    /// A moving average of the number of requests in flight.
    pub mean_in_flight: f64,
    /// The number of requests currently queued at agents.
    pub waiting: f64,
    /// The number of agents that have requests for the backend.
    pub agents: f64,
}

impl Demand {
    /// Returns the total requests per second destined for the backend.
    pub fn rate(&self) -> f64 {
        self.wanted.iter().sum()
    }

    /// Returns the demand of `factor` times as many agents of the same kind.
    #[must_use]
    pub fn times(&self, factor: f64) -> Self {
        Self {
            agents: factor * self.agents,
            ..self.of_similar_agents(factor)
        }
    }

    /// Returns the expected demand of `count` other agents whose traffic resembles this agent's.
    pub(super) fn of_similar_agents(&self, count: f64) -> Self {
        Self {
            wanted: self.wanted.map(|rate| count * rate),
            answered: count * self.answered,
            unserved: count * self.unserved,
            need: self.need.map(|need| count * need),
            in_flight: count * self.mean_in_flight,
            mean_in_flight: count * self.mean_in_flight,
            waiting: count * self.waiting,
            agents: count,
        }
    }
}

impl AddAssign for Demand {
    fn add_assign(&mut self, other: Self) {
        for rank in 0..RANKS {
            self.wanted[rank] += other.wanted[rank];
            self.need[rank] += other.need[rank];
        }
        self.answered += other.answered;
        self.unserved += other.unserved;
        self.in_flight += other.in_flight;
        self.mean_in_flight += other.mean_in_flight;
        self.waiting += other.waiting;
        self.agents += other.agents;
    }
}

/// Smooths one agent's periodic request counts into moving averages ([`Demand`]), from which the
/// agent's share of a concurrency limit is computed.
#[derive(Debug, Clone, Default)]
pub struct DemandTracker {
    last: Sample,
    pub(super) demand: Demand,
    at: f64,
    /// Fading sums of the arrivals in each sample, and of the squared differences between successive samples.
    arrivals: f64,
    differences: f64,
}

impl DemandTracker {
    /// Adds the request counts in `sample`, taken at `now`, to the moving averages of the agent's
    /// demand.
    pub fn add(&mut self, sample: Sample, now: f64) {
        self.demand(now);
        let [before, new] = [self.last, sample].map(|one| one.wanted.iter().sum::<f64>());
        self.arrivals = KEPT_PER_SAMPLE * self.arrivals + new;
        self.differences = KEPT_PER_SAMPLE * self.differences + (new - before).powi(2);
        self.last = sample;
        for (priority, count) in sample.wanted.into_iter().enumerate() {
            self.demand.wanted[self.rank(priority)] += count / RATE_SPAN;
        }
        self.demand.answered += sample.answered / RATE_SPAN;
        self.demand.unserved += sample.unserved / RATE_SPAN;
    }

    /// Updates the moving averages to `now` and returns the current demand.
    pub fn demand(&mut self, now: f64) -> Demand {
        let passed = (now - std::mem::replace(&mut self.at, now)).max(0.0);
        let [of_rate, of_need] = [RATE_SPAN, NEED_SPAN].map(|span| (-passed / span).exp());
        let mut next = Demand {
            wanted: self.demand.wanted.map(|rate| rate * of_rate),
            answered: self.demand.answered * of_rate,
            unserved: self.demand.unserved * of_rate,
            in_flight: self.last.in_flight.iter().sum(),
            waiting: self.last.waiting.iter().sum(),
            ..Demand::default()
        };
        next.mean_in_flight =
            self.demand.mean_in_flight * of_rate + next.in_flight * (1.0 - of_rate);
        for priority in 0..4 {
            let rank = self.rank(priority);
            // Estimate how many concurrency slots the agent needs. Use the request rate as well as
            // in-flight and queued requests, so that requests that fail over to another region
            // instead of queueing count too.
            let need = self.last.in_flight[priority]
                + self.last.waiting[priority]
                + next.wanted[rank] * NEED_SPAN / 2.0;
            next.need[rank] = self.demand.need[rank] * of_need + need * (1.0 - of_need);
        }
        next.agents = next.need.iter().sum::<f64>().min(1.0);
        self.demand = next;
        next
    }

    /// Returns how many requests arrive together, such as the calls of one page. This is the ratio of the
    /// samples' variance to their mean, which is 1 for independent arrivals.
    pub(super) fn group_size(&self) -> f64 {
        (self.differences / (2.0 * self.arrivals).max(1.0)).max(1.0)
    }

    pub(super) fn rank(&self, priority: usize) -> usize {
        2 * priority + usize::from(self.last.is_standby)
    }
}
