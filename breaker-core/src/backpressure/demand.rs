//! What agents have in flight, hold and are asked for.

use std::ops::AddAssign;

/// Requests get places in this order: by priority, and within each a region's own callers before those that fail over.
pub(super) const RANKS: usize = 8;

/// Seconds over which rates are measured, and requests in flight.
const RATE_SPAN: f64 = 2.0;
const NEED_SPAN: f64 = 0.4;

/// One agent's requests for one backend. Lists are by priority, the most important first.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
#[non_exhaustive]
pub struct Sample {
    /// Since the last sample: requests that were meant for it,
    pub wanted: [f64; 4],
    /// that it answered,
    pub answered: f64,
    /// and that were refused or given up after a wait.
    pub unserved: f64,
    /// Now: requests in flight,
    pub in_flight: [f64; 4],
    /// and in the agent's queue.
    pub waiting: [f64; 4],
    /// The agent prefers another region.
    pub is_standby: bool,
}

/// The requests of any number of agents for one backend.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
#[non_exhaustive]
pub struct Demand {
    /// Rates of a [`Sample`]'s counts, by rank.
    pub wanted: [f64; RANKS],
    /// Likewise.
    pub answered: f64,
    /// Likewise.
    pub unserved: f64,
    /// Places that requests could use, by rank.
    pub need: [f64; RANKS],
    /// Now.
    pub in_flight: f64,
    /// Of the last moments.
    pub mean_in_flight: f64,
    /// Now.
    pub waiting: f64,
    /// Agents with requests.
    pub agents: f64,
}

impl Demand {
    /// Requests a second that are meant for the backend.
    pub fn rate(&self) -> f64 {
        self.wanted.iter().sum()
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

/// Makes one agent's [`Demand`] of its samples.
#[derive(Debug, Clone, Default)]
pub struct Meter {
    last: Sample,
    pub(super) demand: Demand,
    at: f64,
}

impl Meter {
    /// Takes a sample.
    pub fn add(&mut self, sample: Sample, now: f64) {
        self.demand(now);
        self.last = sample;
        for (priority, count) in sample.wanted.into_iter().enumerate() {
            self.demand.wanted[self.rank(priority)] += count / RATE_SPAN;
        }
        self.demand.answered += sample.answered / RATE_SPAN;
        self.demand.unserved += sample.unserved / RATE_SPAN;
    }

    /// The demand now.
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
            // Requests that go on to another region are in no queue.
            let need = self.last.in_flight[priority]
                + self.last.waiting[priority]
                + next.wanted[rank] * NEED_SPAN / 2.0;
            next.need[rank] = self.demand.need[rank] * of_need + need * (1.0 - of_need);
        }
        next.agents = next.need.iter().sum::<f64>().min(1.0);
        self.demand = next;
        next
    }

    pub(super) fn rank(&self, priority: usize) -> usize {
        2 * priority + usize::from(self.last.is_standby)
    }
}
