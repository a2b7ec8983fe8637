//! The rule that decides which kinds of request move away from a backend.
//!
//! A kind moves if most of its requests fail while the backend serves the other requests. All
//! failing kinds are left out of that comparison together, so that they cannot shield each other.

use std::collections::{BTreeMap, BTreeSet};

use super::{End, Evidence, Failure, Outcome, Passed};
use crate::{
    BreakerPolicy, Timestamp,
    diagnosis::{
        comparison::Share,
        locate::{Action, Axis, CONFIRMED_BY, OF_ALL_FAULTS, Slice, from_rate, locate},
    },
    rules::{Exception, Mechanism},
};

/// The minimum number of other requests that must have been served during a kind's failures.
const LEAST_OTHERS: u64 = 5;

/// The other requests count as healthy if at most one in this many failed or was slow.
const WELL: u64 = 10;

/// The number of times that a kind's failures and other requests' successes must alternate. After
/// an outage of the whole backend, the successes only follow the failures.
const ALTERNATIONS: usize = 2;

/// The failure rate that a group needs, because a group takes its working URLs along. A URL's latest
/// failures need it too, if they are to outweigh that URL's earlier successes.
const NEARLY_ALL: f64 = 0.8;

/// The minimum number of failing URLs in a group that moves. Fewer URLs move one by one.
const LEAST_URLS: usize = 3;

/// The number of failures after which a kind that has left another region leaves this one too. It is
/// small, so that the kind returns before it opens the breaker of a standby.
const AGAIN_AFTER: usize = 3;

/// What the rule needs to know besides the evidence.
#[derive(Debug, Clone, Copy)]
pub struct Rule<'a> {
    /// The breaker's settings, which supply the failure rate and the number of failures.
    pub policy: &'a BreakerPolicy,
    /// The kinds that have moved away from the service's other backends.
    pub elsewhere: &'a [u64],
    /// For a decision that binds the whole fleet, the time up to which all agents' outcomes have
    /// arrived. `None` for an agent's own decision.
    pub fleet: Option<Timestamp>,
}

/// A kind of request that must move.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failing {
    /// The hash of the URL, or the number of the group.
    pub kind: u64,
    /// The group that this kind is, or that its latest failure belongs to.
    pub group: u32,
    /// The number of the kind's requests that failed.
    pub failures: usize,
    /// The number of the kind's requests since the first of those failures.
    pub requests: u64,
    /// The latest failures, as an agent reports them to the control plane.
    pub latest: Vec<Outcome>,
}

impl Failing {
    /// Returns whether the kind is a whole group rather than one URL.
    pub fn is_group(&self) -> bool {
        self.kind == u64::from(self.group)
    }
}

/// A kind whose requests have mostly failed, from the first of `failures` on.
struct Suspect<'a> {
    kind: u64,
    is_group: bool,
    /// At least two failures, oldest first.
    failures: Vec<&'a Failure>,
    passed: Passed,
    /// Whether there are enough failures to move the kind.
    is_sure: bool,
}

impl Evidence {
    /// Returns the kinds that must move. A kind is returned again only after new failures.
    pub fn take_failing(&mut self, rule: &Rule<'_>) -> Vec<Failing> {
        let suspects = self.suspects(rule);
        let mechanism = if rule.fleet.is_some() {
            Mechanism::FleetKindMove
        } else {
            Mechanism::AgentKindMove
        };
        let moves = |suspect: &&Suspect<'_>| {
            suspect.is_sure
                && self.is_widespread(suspect, rule)
                && (rule.elsewhere.contains(&suspect.kind)
                    || suspect
                        .failures
                        .iter()
                        .any(|one| one.outcome.end.is_confirmed())
                    || self.others_are_well(suspect, &suspects)
                    || !Exception::KindOthersFail.decides())
                && mechanism.decides()
        };
        let moving = suspects.iter().filter(moves);
        let failing = Vec::from_iter(moving.filter_map(|suspect| suspect.failing(rule)));
        for moved in &failing {
            for failure in &mut self.failures {
                if failure.outcome.kinds().contains(&moved.kind) {
                    failure.counts = [false, failure.counts[1] && !moved.is_group()];
                }
            }
        }
        failing
    }

    /// Returns whether some kind has mostly failed since `from`, even if too rarely to move yet.
    pub(super) fn has_suspect(&self, rule: &Rule<'_>, from: Timestamp) -> bool {
        let is_recent = |one: &Suspect<'_>| one.failures.last().is_some_and(|last| last.at >= from);
        self.suspects(rule).iter().any(is_recent)
    }

    fn suspects(&self, rule: &Rule<'_>) -> Vec<Suspect<'_>> {
        let mut by_kind = BTreeMap::<(u64, usize), Vec<&Failure>>::new();
        for failure in &self.failures {
            for (level, kind) in failure.outcome.kinds().into_iter().enumerate() {
                let is_repeated = || self.kinds.get(&kind).is_some_and(|(_, count)| *count > 1);
                if kind != 0 && failure.counts[level] && is_repeated() {
                    by_kind.entry((kind, level)).or_default().push(failure);
                }
            }
        }
        let kinds = by_kind.into_iter();
        Vec::from_iter(kinds.filter_map(|(key, failures)| self.suspect(key, &failures, rule)))
    }

    /// Evaluates all failures of a kind, and then only its latest ones.
    fn suspect<'a>(
        &self,
        (kind, level): (u64, usize),
        all: &[&'a Failure],
        rule: &Rule<'_>,
    ) -> Option<Suspect<'a>> {
        let is_group = level == 1;
        let is_again = rule.elsewhere.contains(&kind);
        let (volume, threshold) = (rule.volume(), rule.policy.failure_rate_threshold);
        let strict = threshold.max(NEARLY_ALL);
        let (least, rate) = match (is_again, is_group) {
            (true, true) => (volume.min(AGAIN_AFTER), strict),
            (true, false) => (volume.min(AGAIN_AFTER), threshold),
            (false, true) => (2 * volume, strict),
            (false, false) => (volume, threshold),
        };
        let complete = match rule.fleet.filter(|_| !is_again) {
            Some(until) => all.partition_point(|failure| failure.at <= until),
            None => all.len(),
        };
        let latest = all.len().saturating_sub(2 * volume);
        let spans = [(0, rate), (latest.min(complete.saturating_sub(1)), strict)];
        spans.into_iter().find_map(|(first, rate)| {
            let failures = all.get(first..).filter(|failures| failures.len() > 1)?;
            let passed = self.kinds.get(&kind)?.0.without(failures[0].own[level]);
            let is_sure = failures.len() >= least && first < complete;
            let urls = || BTreeSet::from_iter(failures.iter().map(|one| one.outcome.url)).len();
            let is_broad =
                || is_again || failures[0].outcome.end.is_confirmed() || urls() >= LEAST_URLS;
            let fails = reaches(failures.len(), passed, if is_sure { rate } else { strict });
            (fails && (!is_group || is_broad())).then(|| Suspect {
                kind,
                is_group,
                failures: failures.to_vec(),
                passed,
                is_sure,
            })
        })
    }

    /// Returns whether the kind also fails without its worst agent, client and endpoint. A client or
    /// an endpoint is left out only if the backend has others.
    fn is_widespread(&self, suspect: &Suspect<'_>, rule: &Rule<'_>) -> bool {
        let since = suspect.failures[0].all.served;
        let failures = suspect.failures.len() as u64;
        let passed = suspect.passed.served + suspect.passed.troubled;
        let worst = |axis, source: fn(&Outcome) -> u64, requests| {
            let sources = suspect.failures.iter().map(|one| source(&one.outcome));
            Slice::of_worst(axis, sources, 1, Share::of(failures, requests))
        };
        let (mut agent, _) = worst(Axis::Agent, |one| one.agent, failures + passed);
        agent.stands_for_all = rule.fleet.is_none();
        let (mut client, key) = worst(Axis::Client, |one| one.client, failures + passed);
        client.stands_for_all = !self.clients.has_other(key, since);
        let (mut endpoint, key) = worst(Axis::Endpoint, |one| one.endpoint, failures);
        endpoint.stands_for_all = key == 0 || !self.endpoints.has_other(key, since);
        endpoint.rest.all = failures as f64;
        // An agent moves only its own requests, so it needs no second client to confirm a failure.
        let least = rule.fleet.map_or(0.0, |_| CONFIRMED_BY);
        let still_fails = |rest: Share| {
            rest.bad >= least && rest.bad >= rule.policy.failure_rate_threshold * rest.all
        };
        let exception = locate(Action::MoveKind, agent, still_fails)
            .or_else(|| locate(Action::MoveKind, client, still_fails))
            .or_else(|| locate(Action::MoveKind, endpoint, from_rate(OF_ALL_FAULTS)));
        !exception.is_some_and(Exception::decides)
    }

    /// Returns whether the requests of no suspected kind were served while `suspect` failed.
    fn others_are_well(&self, suspect: &Suspect<'_>, suspects: &[Suspect<'_>]) -> bool {
        let [first, .., last] = suspect.failures[..] else {
            return false;
        };
        let passed = last.all.without(first.all);
        let others = (suspects.iter()).fold(passed, |rest, one| rest.without(one.passed));
        let pairs = suspect.failures.windows(2);
        let alternations = pairs.filter(|pair| pair[0].all.served < pair[1].all.served);
        if others.served < LEAST_OTHERS || alternations.count() < ALTERNATIONS {
            return false;
        }
        let is_suspected = |kind: &u64| suspects.binary_search_by_key(kind, |one| one.kind).is_ok();
        let unexplained = self.failures.iter().filter(|failure| {
            (first.at..=last.at).contains(&failure.at)
                && failure.counts == [true; 2]
                && !failure.outcome.kinds().iter().any(is_suspected)
        });
        let bad = unexplained.count() as u64 + others.troubled;
        bad * WELL <= others.served + bad
    }
}

impl Rule<'_> {
    fn volume(&self) -> usize {
        self.policy.min_request_volume.max(1) as usize
    }
}

impl Suspect<'_> {
    fn failing(&self, rule: &Rule<'_>) -> Option<Failing> {
        let (end, count) = if self.is_group {
            (End::MovedGroup, 2 * rule.volume())
        } else {
            (End::MovedUrl, rule.volume())
        };
        let latest = self.failures.iter().rev().take(count);
        Some(Failing {
            kind: self.kind,
            group: self.failures.last()?.outcome.group,
            failures: self.failures.len(),
            requests: self.failures.len() as u64 + self.passed.served + self.passed.troubled,
            latest: Vec::from_iter(latest.map(|one| Outcome { end, ..one.outcome })),
        })
    }
}

/// Returns whether `failures` make up at least the share `rate` of themselves and `passed`.
fn reaches(failures: usize, passed: Passed, rate: f64) -> bool {
    let requests = failures as u64 + passed.served + passed.troubled;
    failures as f64 >= rate * requests as f64
}
