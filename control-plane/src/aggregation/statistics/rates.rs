//! Tracks the demand for one backend in one-second buckets, so that old demand can be dropped a
//! second at a time.

use std::{ops::AddAssign, time::Duration};

use fleet_rules::{Buckets, ByPriority, Timestamp};

use super::{SPAN, first_second, seconds};

/// Request counts for one backend over some period.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Demand {
    /// All requests for the backend, including rejected ones.
    pub(super) wanted: u64,
    /// The number of `wanted` requests that are idempotent.
    pub(super) idempotent: u64,
    /// Requests that agents rejected.
    pub(super) rejected: u64,
    /// Retries that were sent to the backend.
    pub(super) retries: u64,
    /// Requests whose client disconnected before the response.
    pub(super) client_gone: u64,
    /// Requests for the backend by priority, excluding those that the failover plan sent elsewhere.
    pub(super) directed: ByPriority,
}

impl Demand {
    /// Spreads the demand evenly over the seconds in which it was counted, oldest first. This keeps
    /// counts that built up while the control plane was unreachable from looking like a traffic
    /// spike.
    pub(super) fn by_second(
        self,
        covers: Duration,
        now: Timestamp,
    ) -> impl Iterator<Item = (u64, Self)> {
        let count = covers.as_secs().clamp(1, SPAN.as_secs());
        let parts = (0..count).rev();
        parts.map(move |ago| {
            let second = seconds(now - Duration::from_secs(ago));
            (second, self.part(ago, count))
        })
    }

    /// Splits the counts into `of` nearly equal parts that add up to the original, and returns the
    /// `nth` part.
    fn part(self, nth: u64, of: u64) -> Self {
        let part = |count: u64| count / of + u64::from(nth < count % of);
        Self {
            wanted: part(self.wanted),
            idempotent: part(self.idempotent),
            rejected: part(self.rejected),
            retries: part(self.retries),
            client_gone: part(self.client_gone),
            directed: ByPriority(self.directed.0.map(|count| count / of as f64)),
        }
    }
}

impl AddAssign for Demand {
    fn add_assign(&mut self, rhs: Self) {
        self.wanted = self.wanted.saturating_add(rhs.wanted);
        self.idempotent = self.idempotent.saturating_add(rhs.idempotent);
        self.rejected = self.rejected.saturating_add(rhs.rejected);
        self.retries = self.retries.saturating_add(rhs.retries);
        self.client_gone = self.client_gone.saturating_add(rhs.client_gone);
        self.directed += rhs.directed;
    }
}

/// The demand in each second of the last [`SPAN`], oldest first.
#[derive(Debug, Default)]
pub(super) struct Rates(Buckets<Demand>);

impl Rates {
    pub(super) fn add(&mut self, second: u64, demand: Demand) {
        *self.0.at(second) += demand;
    }

    pub(super) fn forget(&mut self, now: Timestamp) {
        self.0.keep_from(first_second(SPAN, now));
    }

    /// Returns the backend's request counts, summed over the last `span`. `span` is rounded down to
    /// whole seconds.
    pub(super) fn over(&self, span: Duration, now: Timestamp) -> Demand {
        let mut sum = Demand::default();
        for demand in self.0.since(first_second(span, now)) {
            sum += *demand;
        }
        sum
    }
}

/// How recently an agent must have had requests for a backend to be chosen to send it a trial
/// request. This spans two of the reports that agents send once per second.
pub(super) const LATELY: Duration = Duration::from_secs(2);

/// One agent's request counts for a backend in two consecutive seconds: the most recent second that
/// had requests, and the one before it.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LatestDemand {
    second: u64,
    /// A pair of counts for each second, newest second first: all requests, and the idempotent
    /// requests among them.
    sums: [(u64, u64); LATELY.as_secs() as usize],
}

impl LatestDemand {
    pub(super) fn add(&mut self, second: u64, demand: Demand) {
        if demand.wanted == 0 {
            return;
        }
        if second > self.second || second + SPAN.as_secs() < self.second {
            // Make `second` the newest counted second. Keep the previous counts only if they are
            // from the second just before it. This branch also runs if the clock has jumped
            // backwards.
            self.sums = match second.wrapping_sub(self.second) {
                1 => [(0, 0), self.sums[0]],
                _ => Default::default(),
            };
            self.second = second;
        }
        let ago = usize::try_from(self.second - second).unwrap_or(usize::MAX);
        if let Some((wanted, idempotent)) = self.sums.get_mut(ago) {
            *wanted = wanted.saturating_add(demand.wanted);
            *idempotent = idempotent.saturating_add(demand.idempotent);
        }
    }

    /// Returns whether the agent's requests for the backend have recently paused: it had some
    /// within the last [`SPAN`], but none within the shorter [`LATELY`].
    pub(super) fn is_quiet(&self, now: Timestamp) -> bool {
        let old = seconds(now).saturating_sub(self.second);
        self.sums[0].0 > 0 && (LATELY.as_secs()..SPAN.as_secs()).contains(&old)
    }

    /// Returns two counts for the period [`LATELY`] before `now`: all of the agent's requests for
    /// the backend, and the idempotent requests among them.
    pub(super) fn sum(&self, now: Timestamp) -> (u64, u64) {
        let old = seconds(now).saturating_sub(self.second);
        let recent = LATELY.as_secs().saturating_sub(old) as usize;
        let recent = self.sums.iter().take(recent);
        recent.fold((0, 0), |sum, part| {
            (sum.0.saturating_add(part.0), sum.1.saturating_add(part.1))
        })
    }
}
