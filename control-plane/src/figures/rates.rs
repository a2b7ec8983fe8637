//! Demand for one backend, by the second.

use std::{collections::VecDeque, ops::AddAssign, time::Duration};

use breaker_core::{ByPriority, Timestamp};

use super::{SPAN, seconds};

/// Requests of some stretch of time.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Demand {
    /// Wanted the backend, also those refused.
    pub(super) wanted: u64,
    /// Of those, idempotent ones.
    pub(super) idempotent: u64,
    /// Refused by us.
    pub(super) rejected: u64,
    /// Retries that were sent to it.
    pub(super) retries: u64,
    /// Their client left first.
    pub(super) client_gone: u64,
    /// Wanted by priority, without those that the plan sent elsewhere.
    pub(super) directed: ByPriority,
}

impl Demand {
    /// Spreads demand evenly over the seconds in which it was counted, oldest first: what waited
    /// for the control plane to come back is no sudden demand.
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

    /// The `nth` of so many parts, which add up to it.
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

/// A ring of seconds over [`SPAN`], oldest first.
#[derive(Debug, Default)]
pub(super) struct Rates(VecDeque<(u64, Demand)>);

impl Rates {
    pub(super) fn add(&mut self, second: u64, demand: Demand) {
        let before = self.0.iter().rposition(|(known, _)| *known < second);
        let place = before.map_or(0, |at| at + 1);
        match self.0.get_mut(place) {
            Some((same, sum)) if *same == second => *sum += demand,
            _ => self.0.insert(place, (second, demand)),
        }
    }

    pub(super) fn forget(&mut self, now: Timestamp) {
        let oldest = seconds(now).saturating_sub(SPAN.as_secs());
        self.0.retain(|(second, _)| *second > oldest);
    }

    /// Sum over the last `span`, in whole seconds.
    pub(super) fn over(&self, span: Duration, now: Timestamp) -> Demand {
        let oldest = seconds(now).saturating_sub(span.as_secs());
        let mut sum = Demand::default();
        for (_, demand) in self.0.iter().filter(|(second, _)| *second > oldest) {
            sum += *demand;
        }
        sum
    }
}

/// Demand this recent makes an agent a candidate for a trial: two calm reports.
pub(super) const LATELY: Duration = Duration::from_secs(2);

/// What one agent wanted of a backend in its last second with demand, and in the one before.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Lately {
    second: u64,
    /// Requests, and the idempotent ones among them.
    sums: [(u64, u64); LATELY.as_secs() as usize],
}

impl Lately {
    pub(super) fn add(&mut self, second: u64, demand: Demand) {
        if demand.wanted == 0 {
            return;
        }
        if second > self.second || second + SPAN.as_secs() < self.second {
            // In the latter case the clock has jumped back.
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

    /// Whether it had demand within [`SPAN`], but none within [`LATELY`].
    pub(super) fn is_quiet(&self, now: Timestamp) -> bool {
        let old = seconds(now).saturating_sub(self.second);
        self.sums[0].0 > 0 && (LATELY.as_secs()..SPAN.as_secs()).contains(&old)
    }

    /// Requests over the last [`LATELY`], and the idempotent ones among them.
    pub(super) fn sum(&self, now: Timestamp) -> (u64, u64) {
        let old = seconds(now).saturating_sub(self.second);
        let recent = LATELY.as_secs().saturating_sub(old) as usize;
        let recent = self.sums.iter().take(recent);
        recent.fold((0, 0), |sum, part| {
            (sum.0.saturating_add(part.0), sum.1.saturating_add(part.1))
        })
    }
}
