//! What one agent's callers of one service get. A request belongs to the service that the file in force routes it to.

use std::{array, ops::AddAssign, time::Duration};

use crate::{
    Timestamp,
    comparison::{sane, slow_from},
};

/// Two for each doubling, from 128 µs to over a minute.
pub const LATENCY_BUCKETS: usize = 42;

/// Seconds in which the time before fades, and the latest moments.
const BEFORE: f64 = 60.0;
const RECENT: f64 = 2.0;

/// Answers that show the usual latency. Without them nothing counts as slow.
const KNOWN_FROM: f64 = 10.0;

/// The bucket of a latency.
#[inline]
pub fn bucket_of(took: Duration) -> usize {
    let steps = (took.as_micros() as u64 / 64).max(2);
    let doublings = steps.ilog2() - 1;
    (2 * doublings as usize + (steps >> doublings & 1) as usize).min(LATENCY_BUCKETS - 1)
}

/// The least latency in a bucket.
pub const fn bucket_start(bucket: usize) -> Duration {
    Duration::from_micros((64 * (2 + bucket as u64 % 2)) << (bucket / 2))
}

/// The latency within which this share of the counted answers came.
pub fn quantile(buckets: &[f64], share: f64) -> Duration {
    let mut left = share * buckets.iter().sum::<f64>();
    let within = buckets.iter().take(LATENCY_BUCKETS).position(|count| {
        left -= count;
        left <= 0.0
    });
    bucket_start(within.map_or(LATENCY_BUCKETS, |bucket| bucket + 1))
}

/// What a caller got, by the answer's header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Answer {
    /// Any other.
    Served,
    /// A 4xx, or a gRPC error of that kind.
    ClientError,
    /// A 5xx, or none before the caller left.
    Failed,
    /// The gateway refused it: a breaker, a limit or a quota.
    Refused,
    /// No route matched.
    Unrouted,
}

/// Requests since an agent took its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Totals {
    /// Also those in flight.
    pub started: u64,
    /// By [`Answer`].
    pub answers: [u64; 5],
    /// Of those that were served.
    pub latencies: [u64; LATENCY_BUCKETS],
}

impl Default for Totals {
    fn default() -> Self {
        Self {
            started: 0,
            answers: [0; _],
            latencies: [0; _],
        }
    }
}

impl Totals {
    /// Combines each count with the other's.
    #[must_use]
    pub fn with(&self, other: &Self, combine: fn(u64, u64) -> u64) -> Self {
        Self {
            started: combine(self.started, other.started),
            answers: array::from_fn(|at| combine(self.answers[at], other.answers[at])),
            latencies: array::from_fn(|at| combine(self.latencies[at], other.latencies[at])),
        }
    }
}

/// Requests by what their callers got.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
#[non_exhaustive]
pub struct Counts {
    /// All of them.
    pub requests: f64,
    /// See [`Answer`].
    pub client_errors: f64,
    /// See [`Answer`].
    pub failed: f64,
    /// See [`Answer`].
    pub refused: f64,
    /// See [`Answer`].
    pub unrouted: f64,
    /// Those that took three times as long as was usual at their agent, or still wait after that time.
    pub slow: f64,
}

impl Counts {
    /// In the order of its fields.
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

    /// The reverse.
    pub fn of(figures: [f64; 6]) -> Self {
        let [requests, client_errors, failed, refused, unrouted, slow] = figures.map(sane);
        Self {
            requests,
            client_errors,
            failed,
            refused,
            unrouted,
            slow,
        }
    }

    fn fade(&mut self, kept: f64, new: Self) {
        let (old, new) = (self.figures(), new.figures());
        *self = Self::of(array::from_fn(|at| kept * old[at] + new[at]));
    }
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.fade(1.0, other);
    }
}

/// Counts over three spans of time.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
#[non_exhaustive]
pub struct Windows {
    /// About the last minute under the file in force.
    pub before: Counts,
    /// Since the stage began.
    pub stage: Counts,
    /// About its last two seconds.
    pub recent: Counts,
}

/// Turns one service's totals into windows.
#[derive(Debug, Clone, Default)]
pub struct Meter {
    windows: Windows,
    /// `windows.before` as it goes on during a stage.
    history: Counts,
    usual: Vec<f64>,
    read: Totals,
    read_at: Timestamp,
    /// So many requests had started at this time.
    mark: (u64, Timestamp),
    /// At least so many are slow and have not ended: now, and as the stage began.
    overdue: f64,
    overdue_before: f64,
}

impl Meter {
    /// `is_staged`: a rollout's file may have shaped the new requests.
    pub fn observe(&mut self, totals: &Totals, is_staged: bool, now: Timestamp) {
        let new = totals.with(
            &std::mem::replace(&mut self.read, *totals),
            u64::saturating_sub,
        );
        let passed = now
            .since(std::mem::replace(&mut self.read_at, now))
            .as_secs_f64();
        let slow_from = match self.usual.iter().sum::<f64>() >= KNOWN_FROM {
            true => slow_from(quantile(&self.usual, 0.5)),
            false => Duration::MAX,
        };
        let slow = (0..LATENCY_BUCKETS)
            .filter(|at| bucket_start(*at) >= slow_from)
            .map(|at| new.latencies[at])
            .sum();
        let [_, client_errors, failed, refused, unrouted] = new.answers;
        let counts = Counts::of(
            [
                new.answers.iter().sum(),
                client_errors,
                failed,
                refused,
                unrouted,
                slow,
            ]
            .map(|count: u64| count as f64),
        );
        let (started, at) = self.mark;
        if now.since(at) >= slow_from {
            self.overdue = started.saturating_sub(totals.answers.iter().sum()) as f64;
            self.mark = (totals.started, now);
        }
        self.windows.stage += counts;
        self.windows.recent.fade((-passed / RECENT).exp(), counts);
        if !is_staged {
            let kept = (-passed / BEFORE).exp();
            self.history.fade(kept, counts);
            self.usual.resize(LATENCY_BUCKETS, 0.0);
            for (usual, new) in self.usual.iter_mut().zip(new.latencies) {
                *usual = kept * *usual + new as f64;
            }
        }
    }

    /// The totals begin at 0 again.
    pub fn restart(&mut self) {
        (self.read, self.mark, self.overdue) = Default::default();
    }

    /// A stage begins.
    pub fn begin_stage(&mut self) {
        self.windows = Windows {
            before: self.history,
            ..Windows::default()
        };
        self.overdue_before = self.overdue;
    }

    /// As of the last observation.
    pub fn windows(&self) -> Windows {
        let (mut windows, overdue) = (self.windows, (self.overdue - self.overdue_before).max(0.0));
        for counts in [&mut windows.stage, &mut windows.recent] {
            counts.requests += overdue;
            counts.slow += overdue;
        }
        windows
    }
}
