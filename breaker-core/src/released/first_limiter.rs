//! The queue limiter of the first releases, kept for programs that use its public API. Rampmeter
//! itself uses [`QueueMonitor`](super::QueueMonitor), because this limiter mistakes a backend with
//! idle workers for an overloaded one whenever requests in flight grow for a second.

use std::{collections::VecDeque, time::Duration};

use crate::{queue::BY_CHANCE, throttle::FLOOR, time::Timestamp};

/// A snapshot of a backend's traffic, summed over all agents.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Flow {
    /// The number of requests waiting for a response.
    pub in_flight: f64,
    /// The responses per second, over the last [`SPAN`].
    pub answered: f64,
    /// The requests per second rejected by the throttle, over the same period as `answered`.
    pub refused: f64,
    /// The mean latency of recent responses.
    pub took: Duration,
    /// The latency that the same kinds of requests have when the backend is healthy, for comparison
    /// with `took`.
    pub usual: Duration,
}

impl Flow {
    /// Estimates the queue length as the number of requests in flight beyond the normal number. The
    /// estimate is capped at the queue length that the recent rise in latency can explain.
    fn waits(&self) -> f64 {
        let usual = self.usual.as_secs_f64();
        let longer = (self.took.as_secs_f64() - usual).max(0.0);
        let felt = LAGS * self.answered * longer;
        (self.in_flight - UNUSUAL * self.answered * usual).min(felt) - BY_CHANCE
    }
}

/// The cause of a backend's slowness.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Slowness {
    /// The backend's latency is at its baseline.
    None,
    /// The backend is slow, but the cause is not known yet.
    Unclear,
    /// Each request takes longer, regardless of the load.
    Itself,
    /// The backend is overloaded, and only the given share of the demand (0 to 1) should be
    /// admitted.
    Load(f64),
}

/// The period over which a backend's rates of responses and of throttled requests are measured.
/// A slow backend is also observed for this long before its slowness is attributed to a cause.
pub const SPAN: Duration = Duration::from_secs(1);

/// A backend is considered to have a queue if its requests in flight exceed this multiple of the
/// normal number.
const UNUSUAL: f64 = 1.7;

/// Caps the estimated queue length at this multiple of what recent latencies suggest. Latencies
/// understate a growing queue, because the requests that just completed joined it when it was
/// shorter.
const LAGS: f64 = 4.0;

/// Slowness is attributed to overload only if at least this share of the arriving requests piles up
/// in the queue instead of being served.
const LEFT: f64 = 0.05;

/// When a backend has a queue, its load is reduced enough to drain the queue within this time.
const RUN_OFF: Duration = Duration::from_millis(600);

/// The share of an overloaded backend's estimated capacity that is admitted once its queue is gone.
/// The small margin keeps the queue from returning.
const CAREFUL: f64 = 0.97;

/// The share by which the assumed capacity is raised each second, to find out whether the backend
/// can take more.
const MORE: f64 = 0.02;

/// The time allowed for a load reduction to shorten a slow backend's queue. If the queue is still
/// long after this time, load is not the cause of the slowness.
const HELPS_WITHIN: Duration = Duration::from_secs(4);

/// If reducing a slow backend's load did not make it faster, the load is not reduced again for this
/// long.
const NOT_AGAIN: Duration = Duration::from_secs(60);

/// Finds the cause of one backend's slowness, and the share of its demand that it can serve.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Queue {
    /// Recent samples of the number of requests in flight, oldest first.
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
        /// The longest queue seen during this overload, in requests.
        waited: f64,
        /// The requests per second that the backend can serve.
        capacity: f64,
        at: Timestamp,
    },
}

impl Queue {
    /// Records a sample of the backend's traffic, and returns whether the backend is slow and why.
    /// Call this at least every 100 ms while the backend is slow.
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

    /// Marks the backend as overloaded without observing it first, to continue the throttling that
    /// another control-plane replica began.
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
            State::Watched { since } if now.since(since) < SPAN => (self.state, Slowness::Unclear),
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
            // The backend's queue is growing again, so check once more whether overload is the
            // cause. All requests are admitted during the check.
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
                if now.since(since) >= HELPS_WITHIN && waits > 0.5 * waited.max(BY_CHANCE) {
                    let until = now + NOT_AGAIN;
                    return (State::Itself { until }, Slowness::Itself);
                }
                let passed = now.since(at).as_secs_f64();
                let (capacity, let_in) = if waits > 0.0 {
                    // A backend with a queue is always busy, so its response rate is its capacity.
                    let capacity = flow.answered.max(0.8 * capacity);
                    (capacity, capacity - waits / RUN_OFF.as_secs_f64())
                } else {
                    let capacity = capacity * (1.0 + MORE * passed);
                    (capacity, capacity * CAREFUL)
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

    /// Returns whether the backend's queue is growing steadily: more requests arrived than were
    /// served in each half of the observation period.
    fn is_left_waiting(&self, flow: Flow) -> bool {
        let half = self.seen.len() / 2;
        let at = |nth: usize| self.seen.get(nth).map_or(0.0, |(_, waiting)| *waiting);
        let least = LEFT * flow.answered / 2.0;
        let first = at(half) - at(0);
        let second = at(self.seen.len().saturating_sub(1)) - at(half);
        flow.answered > 0.0 && first > least && second > least
    }

    /// Returns by how many requests the number in flight to the backend grew over the last second.
    fn grew(&self) -> f64 {
        let first = self.seen.front().map_or(0.0, |(_, waiting)| *waiting);
        let last = self.seen.back().map_or(0.0, |(_, waiting)| *waiting);
        last - first
    }
}
