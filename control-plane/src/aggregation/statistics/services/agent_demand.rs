//! Tracks one agent's demand for one service. Each report's requests are spread over the period in
//! which they arrived, which keeps the measured rate smooth.

use std::{collections::VecDeque, time::Duration};

use fleet_rules::{AgentId, ByPriority, PopId, Timestamp};
use indexmap::IndexMap;

use super::CALM_REPORT;

/// How late an agent's regular once-per-second report may arrive and still count as on time.
const LATE: Duration = Duration::from_millis(100);

/// An agent's reports that arrive within this time of each other are merged into one entry of its
/// demand history. The history then needs only about a dozen entries, however often the agent
/// reports.
const STRETCH: Duration = Duration::from_millis(250);

/// The factor by which earlier reports lose weight with each new report, when computing what
/// fraction of an agent's demand was discarded as implausible.
const KEEPS: f64 = 0.9;

/// One agent's demand for one service.
#[derive(Debug)]
pub(super) struct AgentServiceDemand {
    pub(super) pop: PopId,
    /// The agent's last known index in the map of reporting agents. Caching it avoids hashing the
    /// agent's name on every evaluation.
    pub(super) index: usize,
    /// The agent's recent demand for the service, as request counts with the periods in which the
    /// requests arrived, oldest first.
    pub(super) stretches: VecDeque<DemandPeriod>,
    /// The last two values of this agent's demand, in requests per second, that were passed on to
    /// other replicas and to the failover planner.
    shown: [f64; 2],
    /// Two exponentially decaying sums: all requests that the agent reported, and those of them
    /// that were discarded as implausible.
    doubted: (f64, f64),
    /// Whether the agent's last report came at the steady-state interval rather than early.
    is_calm: bool,
}

/// The requests that an agent reported for one period. They are assumed to have arrived evenly
/// between `from` and `to`.
#[derive(Debug)]
pub(super) struct DemandPeriod {
    from: Timestamp,
    pub(super) to: Timestamp,
    demand: ByPriority,
    /// The arrival time of the first report merged into this period.
    begun: Timestamp,
}

impl AgentServiceDemand {
    pub(super) fn of(pop: &PopId) -> Self {
        Self {
            pop: pop.clone(),
            index: 0,
            stretches: VecDeque::new(),
            shown: [0.0; 2],
            doubted: (0.0, 0.0),
            is_calm: false,
        }
    }

    /// Looks up the agent's entry in the map of reporting agents, trying the cached index first.
    pub(super) fn find<'a, T>(
        &self,
        agent: &AgentId,
        all: &'a IndexMap<AgentId, T>,
    ) -> Option<&'a T> {
        let same = all.get_index(self.index).filter(|(id, _)| *id == agent);
        same.map(|(_, entry)| entry).or_else(|| all.get(agent))
    }

    pub(super) fn add(&mut self, from: Timestamp, to: Timestamp, demand: ByPriority) {
        self.is_calm = from.until(to) >= CALM_REPORT / 2;
        match self.stretches.back_mut() {
            Some(last) if last.begun.until(to) < STRETCH => {
                last.from = last.from.min(from);
                last.to = to;
                last.demand += demand;
            }
            _ => {
                let begun = to;
                let stretch = DemandPeriod {
                    from,
                    to,
                    demand,
                    begun,
                };
                push(&mut self.stretches, stretch);
            }
        }
    }

    /// Returns the time up to which the agent's demand for this service is known. In steady state,
    /// this is when its latest regular report arrived or should have arrived. Extra reports about
    /// other services do not advance this time, because they say nothing about this service's
    /// demand.
    pub(super) fn known_until(&self, now: Timestamp) -> Timestamp {
        self.stretches
            .back()
            .filter(|_| self.is_calm)
            .map_or(now, |last| {
                last.to
                    + CALM_REPORT * now.since(last.to + LATE).div_duration_f64(CALM_REPORT) as u32
            })
    }

    /// Records how many requests an agent's report claimed (`said`), and how many of them were
    /// accepted as plausible (`believed`).
    pub(super) fn judge(&mut self, said: f64, believed: f64) {
        let (all, cut) = self.doubted;
        self.doubted = (KEEPS * all + said, KEEPS * cut + said - believed);
    }

    /// Returns the fraction of the agent's recently reported demand that was discarded as
    /// implausible.
    pub(super) fn unbelieved(&self) -> f64 {
        self.doubted.1 / self.doubted.0.max(1.0)
    }

    /// Remembers this agent's demand, in requests per second, as it is being passed on to other
    /// replicas and to the failover planner.
    pub(super) fn show(&mut self, rate: f64) {
        self.shown = [self.shown[1], rate];
    }

    pub(super) fn latest(&self) -> f64 {
        self.shown[1]
    }

    /// Returns a lower bound on this agent's part of the demand that the failover planner last saw.
    /// This is the smaller of the agent's last two published rates, because the planner may have
    /// seen either one.
    pub(super) fn shown(&self) -> f64 {
        self.shown[0].min(self.shown[1])
    }

    /// Returns the agent's average requests per second between `from` and `to`.
    pub(super) fn rate(&self, from: Timestamp, to: Timestamp) -> ByPriority {
        let mut sum = ByPriority::default();
        for stretch in &self.stretches {
            let overlap = stretch.from.max(from).until(stretch.to.min(to));
            let length = stretch.from.until(stretch.to);
            sum += scaled(stretch.demand, overlap.as_secs_f64() / length.as_secs_f64());
        }
        scaled(sum, 1.0 / from.until(to).as_secs_f64())
    }
}

pub(super) fn scaled(rates: ByPriority, by: f64) -> ByPriority {
    ByPriority(rates.0.map(|rate| rate * by))
}

/// Appends an entry to `ring`, growing its capacity by only one element rather than doubling it.
/// This saves memory, because there is a buffer for every agent and service, and most hold just one
/// or two entries.
fn push<T>(ring: &mut VecDeque<T>, second: T) {
    if ring.len() == ring.capacity() {
        ring.reserve_exact(1);
    }
    ring.push_back(second);
}
