//! Counts outcomes by group of clients, to tell a client that a change locks out from a client that
//! causes its own problems.
//!
//! A hash assigns each client to one of a few groups, which keeps the counts small and lets them be
//! added up across agents. The group with the most problems is left out of the evaluation, unless it
//! has lost the service that it used to get. A new or noisy client only adds failures to its group,
//! whereas a lock-out also makes the group's served requests disappear.

use std::{array, ops::AddAssign};

use super::evidence::MIN_REQUESTS;
use crate::diagnosis::comparison::{CERTAIN, CONFIRMING, Share};

/// The number of groups into which a service's clients are divided.
pub const CLIENT_GROUPS: usize = 16;

/// A group that sent this share of a service's requests before the change is never left out. Such a
/// service has a single client, or its clients arrive through a proxy that hides their addresses.
pub(super) const DOMINANT_SHARE: f64 = 0.9;

/// A group's share of failed requests must rise by this much to count as a change.
const MARGIN: f64 = 0.25;

/// A group was already failing if, with the old file, it had this fraction of its present share of
/// failed requests.
const ALREADY_FAILING: f64 = 0.2;

/// The cumulative request counts of one group of clients.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ClientTotals {
    /// The number of requests started.
    pub started: u64,
    /// The number of requests that were served promptly by the first attempt in the preferred
    /// region.
    pub served_well: u64,
    /// The number of requests that got a 4xx response or a similar gRPC status.
    pub client_errors: u64,
}

/// The requests that each group of clients sent with the old fleet file.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct GroupOutcomes {
    /// The requests that were served well.
    pub served: [f64; CLIENT_GROUPS],
    /// The requests that had a problem or got a client error.
    pub failed: [f64; CLIENT_GROUPS],
}

impl GroupOutcomes {
    /// Multiplies these counts by `kept`, and adds the `new` ones.
    pub(super) fn fade(&mut self, kept: f64, new: Self) {
        for (own, new) in [
            (&mut self.served, new.served),
            (&mut self.failed, new.failed),
        ] {
            *own = array::from_fn(|group| kept * own[group] + new[group]);
        }
    }

    fn failures(&self, group: usize) -> Share {
        let bad = self.failed[group].max(0.0);
        Share {
            bad,
            all: bad + self.served[group].max(0.0),
        }
    }

    /// Returns the group's share of all served requests.
    fn part_of_served(&self, group: usize) -> Share {
        Share {
            bad: self.served[group],
            all: self.served.iter().sum(),
        }
    }
}

/// One service's request counts for each group of clients.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct ClientGroups {
    /// The requests before the rollout stage.
    pub before: [f64; CLIENT_GROUPS],
    /// The requests in the stage that are pending, or had any problem other than a client error.
    pub problems: [f64; CLIENT_GROUPS],
    /// The requests in the stage that got a client error.
    pub client_errors: [f64; CLIENT_GROUPS],
    /// The requests in the stage that were served well.
    pub served: [f64; CLIENT_GROUPS],
    /// The outcomes at the same agents before the stage.
    pub earlier: GroupOutcomes,
    /// The outcomes in the stage at the agents without the new fleet file.
    pub others: GroupOutcomes,
}

impl ClientGroups {
    /// Returns the counts of a stage that begins after the given history.
    pub(super) fn after(earlier: GroupOutcomes) -> Self {
        Self {
            before: array::from_fn(|group| earlier.failures(group).all),
            earlier,
            ..Self::default()
        }
    }

    /// Returns the requests between two readings of the cumulative counts.
    pub(super) fn between(earlier: &[ClientTotals], later: &[ClientTotals]) -> Self {
        let new = |count: fn(&ClientTotals) -> f64| {
            array::from_fn(|group| count(&later[group]) - count(&earlier[group]))
        };
        Self {
            problems: new(|of| of.started as f64 - of.served_well as f64 - of.client_errors as f64),
            client_errors: new(|of| of.client_errors as f64),
            served: new(|of| of.served_well as f64),
            ..Self::default()
        }
    }

    /// Returns the outcomes in the stage.
    pub(super) fn outcomes(&self) -> GroupOutcomes {
        GroupOutcomes {
            served: self.served,
            failed: array::from_fn(|group| self.problems[group] + self.client_errors[group]),
        }
    }

    /// Returns the counts of the stage, without those that they are compared with.
    pub(super) fn stage_only(self) -> Self {
        Self {
            problems: self.problems,
            client_errors: self.client_errors,
            served: self.served,
            ..Self::default()
        }
    }

    /// Returns what the counts of agents without the new fleet file add to the evidence.
    pub(super) fn as_others(&self) -> Self {
        Self {
            before: self.before,
            others: self.outcomes(),
            ..Self::default()
        }
    }

    /// Returns these counts with the requests of the stage multiplied by `weight`.
    #[must_use]
    pub fn weighted(self, weight: f64) -> Self {
        Self {
            problems: self.problems.map(|count| weight * count),
            client_errors: self.client_errors.map(|count| weight * count),
            served: self.served.map(|count| weight * count),
            ..self
        }
    }

    /// Returns the largest number of bad requests that a single client may account for.
    pub(super) fn worst(&self, with_client_errors: bool) -> f64 {
        (0..CLIENT_GROUPS)
            .filter(|group| !self.is_dominant(*group) && !self.has_lost_service(*group))
            .map(|group| {
                self.problems[group] + f64::from(with_client_errors) * self.client_errors[group]
            })
            .fold(0.0, f64::max)
    }

    /// Describes a group of clients that the new fleet file locks out of `service`, however small
    /// its share of the requests is. Also returns the number of its failed requests.
    ///
    /// The file is the cause if agents with the old file still serve the group, or if the group has
    /// not been served since it got the new file.
    pub(super) fn lock_out(&self, service: &str) -> Option<(f64, String)> {
        let now = self.outcomes();
        let group = (0..CLIENT_GROUPS).find(|group| {
            let is_caused_by_change =
                self.others.served[*group] >= MIN_REQUESTS || self.served[*group] < MIN_REQUESTS;
            is_caused_by_change && self.rise(*group) >= CERTAIN && self.has_lost_service(*group)
        })?;
        let [now, old] = [now, self.with_old_file()].map(|outcomes| outcomes.failures(group));
        let sentence = format!(
            "an established client of {service} is locked out: {:.0} of {:.0} requests of its \
             group of clients went wrong, compared with {:.0} of {:.0} with the old configuration",
            now.bad, now.all, old.bad, old.all
        );
        Some((now.bad, sentence))
    }

    /// Returns whether one group of clients fails clearly more often than the others, and did not
    /// do so with the old fleet file. Without a rollback, the change is not verified for that group.
    pub fn has_unexplained_failures(&self) -> bool {
        let now = self.outcomes();
        let [served, failed] = [now.served, now.failed].map(|counts| counts.iter().sum::<f64>());
        (0..CLIENT_GROUPS).any(|group| {
            let own = now.failures(group);
            let bad = (failed - own.bad).max(0.0);
            let rest = Share {
                bad,
                all: bad + (served - self.served[group]).max(0.0),
            };
            let stands_out = own.evidence(rest, MARGIN) >= CONFIRMING
                || (rest.all < MIN_REQUESTS && own.rate() >= MARGIN && !self.is_dominant(group));
            own.bad >= MIN_REQUESTS && stands_out && !self.was_failing(group)
        })
    }

    fn is_dominant(&self, group: usize) -> bool {
        let total: f64 = self.before.iter().sum();
        total > 0.0 && self.before[group] >= DOMINANT_SHARE * total
    }

    fn with_old_file(&self) -> GroupOutcomes {
        let mut both = self.earlier;
        both.fade(1.0, self.others);
        both
    }

    /// Returns the strength of the evidence that the group fails more often with the new file.
    fn rise(&self, group: usize) -> f64 {
        let old = self.with_old_file().failures(group);
        self.outcomes().failures(group).evidence(old, MARGIN)
    }

    /// Returns whether the group also fails with the old file, before the stage or at other agents.
    fn was_failing(&self, group: usize) -> bool {
        let now = self.outcomes().failures(group).rate();
        [&self.earlier, &self.others].into_iter().any(|side| {
            let old = side.failures(group);
            old.bad >= MIN_REQUESTS && old.rate() >= ALREADY_FAILING * now
        })
    }

    /// Returns whether failures have replaced requests that the group used to get served.
    fn has_lost_service(&self, group: usize) -> bool {
        let [earlier, now] =
            [self.earlier, self.outcomes()].map(|outcomes| outcomes.part_of_served(group));
        earlier.evidence(now, 0.0) >= CONFIRMING
            && self.rise(group) >= CONFIRMING
            && !self.was_failing(group)
    }
}

impl AddAssign for ClientGroups {
    fn add_assign(&mut self, other: Self) {
        for (own, other) in [
            (&mut self.before, other.before),
            (&mut self.problems, other.problems),
            (&mut self.client_errors, other.client_errors),
            (&mut self.served, other.served),
        ] {
            *own = array::from_fn(|group| own[group] + other[group]);
        }
        self.earlier.fade(1.0, other.earlier);
        self.others.fade(1.0, other.others);
    }
}

#[cfg(test)]
mod tests;
