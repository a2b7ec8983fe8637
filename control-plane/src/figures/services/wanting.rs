//! What one agent's callers want of one service, spread over the time in which they did.

use std::{collections::VecDeque, time::Duration};

use breaker_core::{AgentId, ByPriority, PopId, Timestamp};
use indexmap::IndexMap;

use super::CALM_REPORT;

/// A calm report may come this much too late.
const LATE: Duration = Duration::from_millis(100);

/// Reports closer together than this are kept as one, so that an agent costs a
/// dozen entries at any rate of reporting.
const STRETCH: Duration = Duration::from_millis(250);

/// Weight of earlier reports in the share that was not believed.
const KEEPS: f64 = 0.9;

/// One agent's demand for one service.
#[derive(Debug)]
pub(super) struct Wanting {
    pub(super) pop: PopId,
    /// Where the agent was among all that report: saves hashing its name at each look.
    pub(super) index: usize,
    /// Oldest first.
    pub(super) stretches: VecDeque<Stretch>,
    /// Requests a second as shown to other replicas and the planner, the last two
    /// times.
    shown: [f64; 2],
    /// Requests that it reported lately, and those of them that were not believed.
    doubted: (f64, f64),
    /// Its last report was a calm one.
    is_calm: bool,
}

/// Demand that was spread evenly over some time.
#[derive(Debug)]
pub(super) struct Stretch {
    from: Timestamp,
    pub(super) to: Timestamp,
    demand: ByPriority,
    /// When the first of its reports came.
    begun: Timestamp,
}

impl Wanting {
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

    /// The agent's entry among all that report.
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
                let stretch = Stretch {
                    from,
                    to,
                    demand,
                    begun,
                };
                push(&mut self.stretches, stretch);
            }
        }
    }

    /// When its latest calm report came or was due. Reports about other things say nothing of its demand since.
    pub(super) fn known_until(&self, now: Timestamp) -> Timestamp {
        self.stretches
            .back()
            .filter(|_| self.is_calm)
            .map_or(now, |last| {
                last.to
                    + CALM_REPORT * now.since(last.to + LATE).div_duration_f64(CALM_REPORT) as u32
            })
    }

    /// Notes how many requests a report claimed, and how many were believed.
    pub(super) fn judge(&mut self, said: f64, believed: f64) {
        let (all, cut) = self.doubted;
        self.doubted = (KEEPS * all + said, KEEPS * cut + said - believed);
    }

    /// The share of its recent reports that was not believed.
    pub(super) fn unbelieved(&self) -> f64 {
        self.doubted.1 / self.doubted.0.max(1.0)
    }

    /// Notes the requests a second that are shown now.
    pub(super) fn show(&mut self, rate: f64) {
        self.shown = [self.shown[1], rate];
    }

    /// Its part of what the planner was shown, at least: that may be the last that was
    /// shown, or the one before.
    pub(super) fn shown(&self) -> f64 {
        self.shown[0].min(self.shown[1])
    }

    /// Requests a second between two points in time.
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

/// Appends, and makes room for no more: there is a ring for each agent and service, and most have
/// one or two entries.
fn push<T>(ring: &mut VecDeque<T>, second: T) {
    if ring.len() == ring.capacity() {
        ring.reserve_exact(1);
    }
    ring.push_back(second);
}
