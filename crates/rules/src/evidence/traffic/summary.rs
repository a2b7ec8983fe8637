//! Counts attempts by their outcome, status code and latency.

use std::{ops::AddAssign, time::Duration};

use super::{Attempt, End};
use crate::histogram;

/// The number of [`histogram`] buckets that form one bucket here. This leaves four buckets for each
/// doubling of latency, which keeps reports small and the error within 12 %.
const JOINED: usize = 8;

/// The number of latency buckets in a [`Summary`].
pub const LATENCY_BUCKETS: usize = histogram::BUCKETS / JOINED;

/// The number of different status codes that a [`Summary`] counts exactly.
const MAX_STATUSES: usize = 16;

/// The numbers of attempts with each outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally {
    /// The attempts that were served, including slow ones.
    pub served: u32,
    /// The attempts that got a response such as 404.
    pub client_errors: u32,
    /// The attempts that failed.
    pub failed: u32,
    /// The attempts that got an overload response.
    pub refused: u32,
    /// The attempts whose client left before the response began.
    pub abandoned: u32,
    /// The attempts that became overdue. Each is counted again when it ends.
    pub overdue: u32,
    /// The served attempts that were slow without having been overdue.
    pub slow: u32,
    /// The failed and rejected attempts that had been overdue.
    pub late: u32,
    /// The total latency of the served attempts, in microseconds.
    pub latency_us: u64,
}

impl Tally {
    /// Returns the counts of an attempt that stands for `weight` attempts.
    pub(super) fn of(attempt: &Attempt, weight: u32) -> Self {
        let count = |is: bool| if is { weight } else { 0 };
        let end = attempt.end;
        let is_failure = matches!(end, End::Failed(_));
        let latency = attempt.latency.filter(|_| end == End::Served);
        Self {
            served: count(end == End::Served),
            client_errors: count(end == End::ClientError),
            failed: count(is_failure),
            refused: count(end == End::Refused),
            abandoned: count(end == End::Abandoned),
            overdue: count(end == End::Overdue),
            slow: count(end == End::Served && attempt.is_fault()),
            late: count(attempt.was_overdue && (is_failure || end == End::Refused)),
            latency_us: latency.map_or(0, |took| {
                (took.as_micros() as u64).saturating_mul(weight.into())
            }),
        }
    }

    /// Returns the number of attempts that have ended.
    pub fn requests(&self) -> u32 {
        [
            self.client_errors,
            self.failed,
            self.refused,
            self.abandoned,
        ]
        .into_iter()
        .fold(self.served, u32::saturating_add)
    }

    /// Returns the number of attempts that failed or were rejected.
    pub fn errors(&self) -> u32 {
        self.failed.saturating_add(self.refused)
    }

    /// Returns the number of attempts that failed, or were rejected, overdue or slow.
    pub fn faults(&self) -> u32 {
        let delays = self.overdue.saturating_add(self.slow);
        self.errors()
            .saturating_sub(self.late)
            .saturating_add(delays)
    }

    /// Returns the mean latency of the served attempts, or `None` if there are none.
    pub fn mean_latency(&self) -> Option<Duration> {
        let mean = self.latency_us.checked_div(self.served.into())?;
        Some(Duration::from_micros(mean))
    }
}

impl AddAssign for Tally {
    fn add_assign(&mut self, rhs: Self) {
        self.served = self.served.saturating_add(rhs.served);
        self.client_errors = self.client_errors.saturating_add(rhs.client_errors);
        self.failed = self.failed.saturating_add(rhs.failed);
        self.refused = self.refused.saturating_add(rhs.refused);
        self.abandoned = self.abandoned.saturating_add(rhs.abandoned);
        self.overdue = self.overdue.saturating_add(rhs.overdue);
        self.slow = self.slow.saturating_add(rhs.slow);
        self.late = self.late.saturating_add(rhs.late);
        self.latency_us = self.latency_us.saturating_add(rhs.latency_us);
    }
}

/// The outcomes, status codes and latencies of some attempts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Summary {
    /// The numbers of attempts with each outcome.
    pub tally: Tally,
    statuses: Sparse,
    latencies: Sparse,
}

impl Summary {
    pub(super) fn count(&mut self, attempt: &Attempt, weight: u32) {
        self.tally += Tally::of(attempt, weight);
        if attempt.status == 0 || attempt.end == End::Overdue {
            return;
        }
        self.add_status(attempt.status, weight);
        if let Some(latency) = attempt.latency {
            let bucket = histogram::bucket(latency.as_micros() as u64) / JOINED;
            self.add_latency(bucket as u16, weight);
        }
    }

    /// Adds `count` responses with a status code. Once `MAX_STATUSES` codes are known, a further
    /// code is counted under its first digit.
    pub fn add_status(&mut self, status: u16, count: u32) {
        let fits = self.statuses.0.len() < MAX_STATUSES || self.statuses.find(status).is_ok();
        let status = match status {
            100..=999 if !fits => status / 100,
            1..=9 | 100..=999 => status,
            _ => return,
        };
        self.statuses.add(status, count);
    }

    /// Adds `count` responses to a latency bucket, unless there is no such bucket.
    pub fn add_latency(&mut self, bucket: u16, count: u32) {
        if usize::from(bucket) < LATENCY_BUCKETS {
            self.latencies.add(bucket, count);
        }
    }

    /// Adds all counts of `other`.
    pub fn merge(&mut self, other: &Self) {
        self.tally += other.tally;
        for &(status, count) in other.statuses() {
            self.add_status(status, count);
        }
        for &(bucket, count) in other.latencies() {
            self.add_latency(bucket, count);
        }
    }

    /// Returns the number of responses with each status code, in ascending order.
    pub fn statuses(&self) -> &[(u16, u32)] {
        &self.statuses.0
    }

    /// Returns the [`statuses`](Self::statuses), and under status 0 the attempts that ended without
    /// a response.
    pub fn responses(&self) -> impl Iterator<Item = (u16, u32)> {
        let statuses = self.statuses().iter().copied();
        let requests = self.tally.requests();
        let none = statuses
            .clone()
            .fold(requests, |left, (_, count)| left.saturating_sub(count));
        statuses.chain((none > 0).then_some((0, none)))
    }

    /// Returns the number of responses in each latency bucket, in ascending order.
    pub fn latencies(&self) -> &[(u16, u32)] {
        &self.latencies.0
    }

    /// Returns the `q` quantile (0 to 1) of the responses' latencies, or `None` if there are none.
    pub fn quantile(&self, q: f64) -> Option<Duration> {
        let middle = |bucket: u16| usize::from(bucket) * JOINED + JOINED / 2;
        let counts = self.latencies().iter();
        let counts = counts.map(|&(bucket, count)| (middle(bucket), count.into()));
        histogram::quantile(counts, q).map(Duration::from_micros)
    }
}

/// Counts for a few keys, sorted by key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Sparse(Vec<(u16, u32)>);

impl Sparse {
    fn find(&self, key: u16) -> Result<usize, usize> {
        self.0.binary_search_by_key(&key, |(key, _)| *key)
    }

    fn add(&mut self, key: u16, count: u32) {
        match self.find(key) {
            Ok(at) => self.0[at].1 = self.0[at].1.saturating_add(count),
            Err(at) => self.0.insert(at, (key, count)),
        }
    }
}
