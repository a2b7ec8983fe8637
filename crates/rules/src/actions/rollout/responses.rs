//! Measures the responses that one service's clients get at one agent, for evaluating rollouts. A
//! request is attributed to the service that the active fleet file routes it to.

use std::{array, ops::AddAssign, time::Duration};

use super::{CLIENT_GROUPS, ClientGroups, ClientTotals, GroupOutcomes};
use crate::{
    Timestamp,
    diagnosis::comparison::{sane, slow_from},
};

/// The number of buckets in the latency histogram that is used to evaluate rollouts. There are two
/// buckets per doubling of latency, from 128 µs to over a minute.
pub const LATENCY_BUCKETS: usize = 42;

/// How far back, in seconds, the request counts for evaluating a rollout reach. `BEFORE` applies to
/// the counts from before the rollout, and `RECENT` to the most recent counts. Each is the time
/// constant of an exponential decay.
const BEFORE: f64 = 60.0;
const RECENT: f64 = 2.0;

/// A baseline with fewer requests than `SMALL_BASELINE` decays with the time constant
/// `QUIET_BEFORE`, so that a service with little traffic still has a baseline to compare with.
const SMALL_BASELINE: f64 = 30.0;
const QUIET_BEFORE: f64 = 3600.0;

/// The number of responses needed to establish a baseline latency. Until then, no request counts as
/// slow.
const KNOWN_FROM: f64 = 10.0;

/// Returns the index of the histogram bucket for a latency.
#[inline]
pub fn bucket_of(took: Duration) -> usize {
    let steps = (took.as_micros() as u64 / 64).max(2);
    let doublings = steps.ilog2() - 1;
    (2 * doublings as usize + (steps >> doublings & 1) as usize).min(LATENCY_BUCKETS - 1)
}

/// Returns the lowest latency in a histogram bucket.
pub const fn bucket_start(bucket: usize) -> Duration {
    Duration::from_micros((64 * (2 + bucket as u64 % 2)) << (bucket / 2))
}

/// Returns a quantile of the latency histogram `buckets`: the latency within which the given
/// `share` of the responses arrived.
pub fn quantile(buckets: &[f64], share: f64) -> Duration {
    let mut left = share * buckets.iter().sum::<f64>();
    let within = buckets.iter().take(LATENCY_BUCKETS).position(|count| {
        left -= count;
        left <= 0.0
    });
    bucket_start(within.map_or(LATENCY_BUCKETS, |bucket| bucket + 1))
}

/// The result that a client got, classified by the response headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResponseClass {
    /// The client got a normal response: not a 4xx, a 5xx or a rejection by the agent.
    Served,
    /// A 4xx response, or a gRPC status that indicates a client error.
    ClientError,
    /// A 5xx, or no response before the client disconnected.
    Failed,
    /// The agent rejected the request because of a breaker, a limit or a quota.
    Refused,
    /// No route matched.
    Unrouted,
}

/// Cumulative request counts since an agent loaded its current fleet file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Totals {
    /// The number of requests started, including those still in flight.
    pub started: u64,
    /// The number of completed requests, indexed by [`ResponseClass`].
    pub answers: [u64; 5],
    /// A latency histogram of the requests that were served.
    pub latencies: [u64; LATENCY_BUCKETS],
    /// The number of responses that counted as served and then ended with an error, such as a gRPC
    /// status in the trailers. The index is the [`ResponseClass`] of that error.
    pub late_errors: [u64; 5],
    /// The number of requests that were served only after a failed attempt.
    pub retried: u64,
    /// The number of requests that were sent straight to a region other than the preferred one, and
    /// were served there.
    pub moved: u64,
    /// The counts for each group of clients.
    pub clients: [ClientTotals; CLIENT_GROUPS],
}

impl Default for Totals {
    fn default() -> Self {
        Self {
            started: 0,
            answers: [0; _],
            latencies: [0; _],
            late_errors: [0; _],
            retried: 0,
            moved: 0,
            clients: Default::default(),
        }
    }
}

impl Totals {
    /// Returns new totals in which each count is `combine` applied to that count in `self` and in
    /// `other`. For example, subtraction gives the requests between two readings.
    #[must_use]
    pub fn with(&self, other: &Self, combine: fn(u64, u64) -> u64) -> Self {
        Self {
            started: combine(self.started, other.started),
            answers: array::from_fn(|at| combine(self.answers[at], other.answers[at])),
            latencies: array::from_fn(|at| combine(self.latencies[at], other.latencies[at])),
            late_errors: array::from_fn(|at| combine(self.late_errors[at], other.late_errors[at])),
            retried: combine(self.retried, other.retried),
            moved: combine(self.moved, other.moved),
            clients: array::from_fn(|group| {
                let (own, other) = (self.clients[group], other.clients[group]);
                ClientTotals {
                    started: combine(own.started, other.started),
                    served_well: combine(own.served_well, other.served_well),
                    client_errors: combine(own.client_errors, other.client_errors),
                }
            }),
        }
    }
}

/// Request counts by the result that the client got.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Counts {
    /// The total number of requests.
    pub requests: f64,
    /// The number of requests that got a 4xx response, or a gRPC status that indicates a client
    /// error. See [`ResponseClass`].
    pub client_errors: f64,
    /// The number of requests that got a 5xx or no response. See [`ResponseClass`].
    pub failed: f64,
    /// The number of requests that the agent rejected because of a breaker, a limit or a quota
    /// ([`ResponseClass`] `Refused`).
    pub refused: f64,
    /// The number of requests that matched no route. See [`ResponseClass`].
    pub unrouted: f64,
    /// The number of slow requests. A request is slow once it has taken at least three times the
    /// baseline latency at its agent, even if it is still pending.
    pub slow: f64,
    /// The number of requests that were served only after a failed attempt, such as a refused
    /// connection.
    pub retried: f64,
    /// The number of requests that failover sent straight to another region, which served them.
    pub moved: f64,
}

impl Counts {
    /// Returns the first six counts as an array, in field order.
    pub fn figures(self) -> [f64; 6] {
        [
            self.requests,
            self.client_errors,
            self.failed,
            self.refused,
            self.unrouted,
            self.slow,
        ]
    }

    /// Creates counts from an array in field order, as returned by `figures`.
    pub fn of(figures: [f64; 6]) -> Self {
        let [requests, client_errors, failed, refused, unrouted, slow] = figures.map(sane);
        Self {
            requests,
            client_errors,
            failed,
            refused,
            unrouted,
            slow,
            ..Self::default()
        }
    }

    /// Returns these counts with the given numbers of retried and moved requests.
    #[must_use]
    pub fn with_failover(self, retried: f64, moved: f64) -> Self {
        Self {
            retried: sane(retried),
            moved: sane(moved),
            ..self
        }
    }

    /// Returns these counts plus `weight` times the `other` counts. No count falls below zero.
    pub(super) fn plus(self, weight: f64, other: Self) -> Self {
        let (own, added) = (self.figures(), other.figures());
        Self::of(array::from_fn(|at| own[at] + weight * added[at])).with_failover(
            self.retried + weight * other.retried,
            self.moved + weight * other.moved,
        )
    }

    fn fade(&mut self, kept: f64, new: Self) {
        *self = new.plus(kept, *self);
    }

    /// Updates counts that cover the last two seconds, but never decay below one request.
    fn keep_recent(&mut self, seconds: f64, new: Self) {
        let kept = (-seconds / RECENT).exp().max(1.0 / self.requests.max(1.0));
        self.fade(kept, new);
    }
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.fade(1.0, other);
    }
}

/// Request counts over the three periods that a rollout compares.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Windows {
    /// The request counts for about the last minute before the new fleet file was applied.
    pub before: Counts,
    /// The counts since the rollout stage began.
    pub stage: Counts,
    /// The counts for about the last two seconds of the stage.
    pub recent: Counts,
    /// The counts for the last few requests of the `before` period.
    pub just_before: Counts,
    /// The counts for each group of clients.
    pub clients: ClientGroups,
}

impl Windows {
    /// Extends the stage with the counts of a `later` period, and keeps the original baseline.
    pub fn extend(&mut self, later: &Self) {
        self.stage += later.stage;
        if later.recent.requests > 0.0 {
            self.recent = later.recent;
        }
        self.clients += later.clients.stage_only();
    }
}

impl AddAssign for Windows {
    fn add_assign(&mut self, other: Self) {
        self.before += other.before;
        self.stage += other.stage;
        self.recent += other.recent;
        self.just_before += other.just_before;
        self.clients += other.clients;
    }
}

/// Turns one service's cumulative request totals into counts for the three periods that a rollout
/// compares: before the stage, during the stage, and the last few seconds.
#[derive(Debug, Clone, Default)]
pub struct ResponseTracker {
    windows: Windows,
    /// The decaying request counts from outside any rollout. When a rollout stage begins, they
    /// become its baseline (`windows.before`).
    history: Counts,
    recent_history: Counts,
    client_history: GroupOutcomes,
    usual: Vec<f64>,
    read: Totals,
    read_at: Timestamp,
    /// A checkpoint for detecting slow requests that are still pending. It holds the total number
    /// of requests started, and the time at which that total was read. If fewer requests than that
    /// have completed by now, the remainder have been pending since the checkpoint.
    mark: (u64, Timestamp),
    /// Lower bounds on the number of slow requests still pending: now (`overdue`), and when the
    /// stage began (`overdue_before`).
    overdue: f64,
    overdue_before: f64,
}

impl ResponseTracker {
    /// Records the requests that were added to `totals` since the last call. `is_staged` is true if
    /// the fleet file being rolled out may have affected these requests, in which case they are
    /// left out of the baseline.
    pub fn observe(&mut self, totals: &Totals, is_staged: bool, now: Timestamp) {
        let clients = ClientGroups::between(&self.read.clients, &totals.clients);
        self.windows.clients += clients;
        let new = totals.with(
            &std::mem::replace(&mut self.read, *totals),
            u64::saturating_sub,
        );
        let passed = now
            .since(std::mem::replace(&mut self.read_at, now))
            .as_secs_f64();
        let slow_from = self.slow_from().unwrap_or(Duration::MAX);
        let slow = (0..LATENCY_BUCKETS)
            .filter(|at| bucket_start(*at) >= slow_from)
            .map(|at| new.latencies[at])
            .sum();
        let [_, client_errors, failed, refused, unrouted] = new.answers;
        let counts = Counts::of(
            [
                new.answers.iter().sum(),
                client_errors + new.late_errors[ResponseClass::ClientError as usize],
                failed + new.late_errors[ResponseClass::Failed as usize],
                refused,
                unrouted,
                slow,
            ]
            .map(|count: u64| count as f64),
        )
        .with_failover(new.retried as f64, new.moved as f64);
        let (started, at) = self.mark;
        if now.since(at) >= slow_from {
            self.overdue = started.saturating_sub(totals.answers.iter().sum()) as f64;
            self.mark = (totals.started, now);
        }
        self.windows.stage += counts;
        self.windows.recent.keep_recent(passed, counts);
        if !is_staged {
            let period = if self.history.requests < SMALL_BASELINE {
                QUIET_BEFORE
            } else {
                BEFORE
            };
            let kept = (-passed / period).exp();
            self.recent_history.keep_recent(passed, counts);
            self.client_history.fade(kept, clients.outcomes());
            self.history.fade(kept, counts);
            self.usual.resize(LATENCY_BUCKETS, 0.0);
            for (usual, new) in self.usual.iter_mut().zip(new.latencies) {
                *usual = kept * *usual + new as f64;
            }
        }
    }

    /// Returns the latency from which a request counts as slow, or `None` if the baseline latency
    /// is not known yet. The value is the start of a histogram bucket.
    pub fn slow_from(&self) -> Option<Duration> {
        (self.usual.iter().sum::<f64>() >= KNOWN_FROM)
            .then(|| bucket_start(bucket_of(slow_from(quantile(&self.usual, 0.5)))))
    }

    /// Records that the agent's cumulative request totals have been reset to 0, so that the next
    /// reading is counted from zero.
    pub fn restart(&mut self) {
        (self.read, self.mark, self.overdue) = Default::default();
    }

    /// Starts a new rollout stage, using the counts so far as its baseline.
    pub fn begin_stage(&mut self) {
        self.windows = Windows {
            before: self.history,
            just_before: self.recent_history,
            clients: ClientGroups::after(self.client_history),
            ..Windows::default()
        };
        self.overdue_before = self.overdue;
    }

    /// Returns the request counts from before and during the rollout stage, as of the last
    /// observation. Requests that have been pending for too long are counted as slow.
    pub fn windows(&self) -> Windows {
        let mut windows = self.windows;
        let overdue = (self.overdue - self.overdue_before).max(0.0);
        for counts in [&mut windows.stage, &mut windows.recent] {
            counts.requests += overdue;
            counts.slow += overdue;
        }
        windows
    }
}
