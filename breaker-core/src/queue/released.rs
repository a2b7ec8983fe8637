//! The limit of the first releases, kept for programs that are written against it. Rampmeter itself
//! uses [`QueueMonitor`](super::QueueMonitor), as this one takes a backend with idle workers for an
//! overloaded one whenever requests in flight grow for a second.

pub(super) mod failover;

use std::{collections::VecDeque, time::Duration};

use crate::time::Timestamp;

/// A backend's traffic at one moment, over all agents.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Flow {
    /// Requests that wait for an answer.
    pub in_flight: f64,
    /// Answers a second, over the last [`SPAN`].
    pub answered: f64,
    /// Requests a second refused by the throttle, over the same time.
    pub refused: f64,
    /// Mean latency of recent answers.
    pub took: Duration,
    /// Usual latency of such requests.
    pub usual: Duration,
}

impl Flow {
    /// Requests that wait beyond the usual number, bounded by how much longer recent answers
    /// took.
    fn waits(&self) -> f64 {
        let usual = self.usual.as_secs_f64();
        let longer = (self.took.as_secs_f64() - usual).max(0.0);
        let felt = LAGS * self.answered * longer;
        (self.in_flight - UNUSUAL * self.answered * usual).min(felt) - FEW
    }
}

/// The cause of a backend's slowness.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Slowness {
    /// It is as quick as usual.
    None,
    /// Not known yet.
    Unclear,
    /// Each request takes longer, whatever the load.
    Itself,
    /// It is overloaded: let this share of the demand through, 0 to 1.
    Load(f64),
}

/// Rates are taken over this long.
pub const SPAN: Duration = Duration::from_secs(1);

/// How long it is watched before the cause is decided.
const WATCHED: Duration = Duration::from_millis(1000);

/// More requests in flight than this many times the usual number count as a queue.
const UNUSUAL: f64 = 1.7;

/// This many more are ignored as chance.
const FEW: f64 = 5.0;

/// A growing queue may be this many times longer than recent answers suggest: they joined it
/// when it was shorter.
const LAGS: f64 = 4.0;

/// Least share of the requests that must be added to the queue for load to be the cause.
const LEFT: f64 = 0.05;

/// Time over which a queue is drained.
const RUN_OFF: Duration = Duration::from_millis(600);

/// Share of the capacity let through once the queue is gone.
const CAREFUL: f64 = 0.97;

/// Growth of the assumed capacity a second, to find out whether it can take more.
const MORE: f64 = 0.02;

/// If less load has not helped after this time, load is not the cause.
const HELPS_WITHIN: Duration = Duration::from_secs(4);

/// Then load is not reduced again for this long.
const NOT_AGAIN: Duration = Duration::from_secs(60);

/// Least share that is let through.
const FLOOR: f64 = 0.05;

/// Finds the cause of one backend's slowness, and the share of its demand that it can answer.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Queue {
    /// Recent requests in flight, oldest first.
    seen: VecDeque<(Timestamp, f64)>,
    state: State,
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum State {
    #[default]
    Usual,
    Watched {
        since: Timestamp,
    },
    Itself {
        until: Timestamp,
    },
    Load {
        since: Timestamp,
        /// Length of the queue when it began.
        waited: f64,
        /// Requests a second that it can answer.
        capacity: f64,
        at: Timestamp,
    },
}

impl Queue {
    /// Judges the current traffic. Call it at least every 100 ms while the backend is slow.
    pub fn look(&mut self, flow: Flow, now: Timestamp) -> Slowness {
        self.seen.push_back((now, flow.in_flight));
        while self
            .seen
            .front()
            .is_some_and(|(at, _)| now.since(*at) > SPAN)
        {
            self.seen.pop_front();
        }
        let (next, slowness) = self.next(flow, flow.waits(), now);
        self.state = next;
        slowness
    }

    /// Takes over from another replica that meters it already.
    pub fn go_on(&mut self, flow: Flow, now: Timestamp) {
        if self.state == State::Usual {
            self.state = State::Load {
                since: now,
                waited: 0.0,
                capacity: flow.answered,
                at: now,
            };
        }
    }

    fn next(&self, flow: Flow, waits: f64, now: Timestamp) -> (State, Slowness) {
        match self.state {
            State::Usual if waits <= 0.0 => (State::Usual, Slowness::None),
            State::Usual => (State::Watched { since: now }, Slowness::Unclear),
            State::Watched { .. } if waits <= 0.0 => (State::Usual, Slowness::None),
            State::Watched { since } if now.since(since) < WATCHED => {
                (self.state, Slowness::Unclear)
            }
            State::Watched { .. } if self.is_left_waiting(flow) => {
                let load = State::Load {
                    since: now,
                    waited: waits,
                    capacity: flow.answered,
                    at: now,
                };
                Self {
                    state: load,
                    ..Self::default()
                }
                .next(flow, waits, now)
            }
            State::Watched { .. } => {
                let until = now + SPAN;
                (State::Itself { until }, Slowness::Itself)
            }
            State::Itself { until } if now < until => (self.state, Slowness::Itself),
            State::Itself { .. } if waits <= 0.0 => (State::Usual, Slowness::None),
            // Watch it again, with full admission meanwhile.
            State::Itself { .. } if self.is_left_waiting(flow) => {
                (State::Watched { since: now }, Slowness::Itself)
            }
            State::Itself { .. } => (State::Itself { until: now + SPAN }, Slowness::Itself),
            State::Load {
                since,
                waited,
                capacity,
                at,
            } => {
                if now.since(since) >= HELPS_WITHIN && waits > 0.5 * waited.max(FEW) {
                    let until = now + NOT_AGAIN;
                    return (State::Itself { until }, Slowness::Itself);
                }
                let passed = now.since(at).as_secs_f64();
                let (capacity, let_in) = match waits > 0.0 {
                    // It is always busy, so its rate of answers is its capacity.
                    true => {
                        let capacity = flow.answered.max(0.8 * capacity);
                        (capacity, capacity - waits / RUN_OFF.as_secs_f64())
                    }
                    false => {
                        let capacity = capacity * (1.0 + MORE * passed);
                        (capacity, capacity * CAREFUL)
                    }
                };
                let sent = flow.answered + self.grew() / SPAN.as_secs_f64();
                let wanted = (sent + flow.refused).max(1.0);
                let share = (let_in / wanted).clamp(FLOOR, 1.0);
                if share >= 1.0 && waits <= 0.0 {
                    return (State::Usual, Slowness::None);
                }
                let since = if waits > 0.0 { since } else { now };
                let next = State::Load {
                    since,
                    waited: waited.max(waits),
                    capacity,
                    at: now,
                };
                (next, Slowness::Load(share))
            }
        }
    }

    /// More requests arrived than were answered, in both halves of the time.
    fn is_left_waiting(&self, flow: Flow) -> bool {
        let half = self.seen.len() / 2;
        let at = |nth: usize| self.seen.get(nth).map_or(0.0, |(_, waiting)| *waiting);
        let least = LEFT * flow.answered / 2.0;
        let first = at(half) - at(0);
        let second = at(self.seen.len().saturating_sub(1)) - at(half);
        flow.answered > 0.0 && first > least && second > least
    }

    /// Growth of the requests in flight over the last second.
    fn grew(&self) -> f64 {
        let first = self.seen.front().map_or(0.0, |(_, waiting)| *waiting);
        let last = self.seen.back().map_or(0.0, |(_, waiting)| *waiting);
        last - first
    }
}
