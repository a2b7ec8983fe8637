//! Counts problems by group of clients, so that one client cannot cause a rollback.
//!
//! A hash assigns each client to one of a few groups, which keeps the counts small and lets them be
//! added up across agents. The group with the most problems is left out of the evaluation.

use std::{array, ops::AddAssign};

/// The number of groups into which a service's clients are divided.
pub const CLIENT_GROUPS: usize = 16;

/// A group that sent this share of a service's requests before the change is never left out. Such a
/// service has a single client, or its clients arrive through a proxy that hides their addresses.
pub(super) const DOMINANT_SHARE: f64 = 0.9;

/// The cumulative request counts of one group of clients.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClientTotals {
    /// The number of requests started.
    pub started: u64,
    /// The number of requests that were served promptly by the first attempt in the preferred
    /// region.
    pub served_well: u64,
    /// The number of requests that got a 4xx response or a similar gRPC status.
    pub client_errors: u64,
}

/// One service's request counts for each group of clients.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
#[non_exhaustive]
pub struct ClientGroups {
    /// The requests before the rollout stage.
    pub before: [f64; CLIENT_GROUPS],
    /// The requests in the stage that are pending, or had any problem other than a client error.
    pub problems: [f64; CLIENT_GROUPS],
    /// The requests in the stage that got a client error.
    pub client_errors: [f64; CLIENT_GROUPS],
}

impl ClientGroups {
    /// Adds the problems that occurred between two readings of the cumulative counts.
    pub(super) fn observe(&mut self, earlier: &[ClientTotals], later: &[ClientTotals]) {
        let problems = |totals: &ClientTotals| {
            totals.started as f64 - totals.served_well as f64 - totals.client_errors as f64
        };
        for (group, (earlier, later)) in earlier.iter().zip(later).enumerate() {
            self.problems[group] += problems(later) - problems(earlier);
            self.client_errors[group] += later.client_errors as f64 - earlier.client_errors as f64;
        }
    }

    /// Returns the largest number of bad requests that a single client may account for.
    pub(super) fn worst(&self, with_client_errors: bool) -> f64 {
        let total: f64 = self.before.iter().sum();
        (0..CLIENT_GROUPS)
            .filter(|group| total == 0.0 || self.before[*group] < DOMINANT_SHARE * total)
            .map(|group| {
                self.problems[group] + f64::from(with_client_errors) * self.client_errors[group]
            })
            .fold(0.0, f64::max)
    }

    /// Returns these counts with the problems of the stage multiplied by `weight`.
    #[must_use]
    pub fn weighted(self, weight: f64) -> Self {
        Self {
            problems: self.problems.map(|count| weight * count),
            client_errors: self.client_errors.map(|count| weight * count),
            ..self
        }
    }
}

impl AddAssign for ClientGroups {
    fn add_assign(&mut self, other: Self) {
        for (own, other) in [
            (&mut self.before, other.before),
            (&mut self.problems, other.problems),
            (&mut self.client_errors, other.client_errors),
        ] {
            *own = array::from_fn(|group| own[group] + other[group]);
        }
    }
}
