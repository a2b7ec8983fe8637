//! Counts outcomes per URL and per client, starting at the first failure of each, so that a
//! backend's health can be evaluated without the worst offender. This code runs in the background
//! task, and takes the time as an argument instead of reading a clock.

use std::time::Duration;

use fleet_rules::{
    OutlierKind, Seen, Timestamp, Window,
    outliers::{LEAST_SHARED, group},
};

use crate::admit::outliers::{endpoints::EndpointFailures, samples::OutcomeSample};

/// The maximum number of failing URLs that are tracked at a time. The same limit applies separately
/// to failing clients. A small table is enough, because only the worst offenders matter.
const MAX_ACCUSED: usize = 16;

/// The maximum number of failing URLs in one report to the control plane. The same limit applies
/// separately to failing clients.
const MAX_REPORTED: usize = 4;

/// The minimum time for which a URL or client is tracked after a single failed request. After this
/// time, another failing URL or client may take its place in the table.
const REPLACEABLE_AFTER: Duration = Duration::from_secs(1);

/// The property by which failing requests are grouped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum GroupBy {
    /// Groups failing requests by URL, ignoring identifiers such as numbers and UUIDs in the path.
    Url,
    /// Groups failing requests by the client that sent them.
    Caller,
}

/// The statistics of one URL or client whose requests are failing.
#[derive(Debug, Clone)]
pub struct CandidateCounts {
    /// Whether this entry tracks a URL or a client.
    pub by: GroupBy,
    /// The hash that identifies the failing URL or client.
    pub hash: u64,
    /// The outcomes of this URL's or client's requests, counted from its first failed or slow
    /// request. Outcomes are dropped once they are older than the period that the breaker
    /// evaluates.
    pub outcomes: Window,
    /// The share of the service's served requests, from 0 to 1, that belonged to this URL or client
    /// before its requests started failing.
    pub share: f64,
    /// The number of recent requests that were sampled to estimate this URL's or client's `share`
    /// of the traffic.
    pub share_of: u64,
    unreported: Window,
    failed_at: Timestamp,
    /// The outcomes of this URL's or client's requests, from the first failed or slow one.
    own: Seen,
}

/// Tracks which URLs, clients and endpoints of one backend are failing, so that the backend's
/// health can be evaluated without the worst offender.
#[derive(Debug, Default)]
pub struct OutlierTracker {
    accused: Vec<CandidateCounts>,
    /// The failing methods and path prefixes, by level.
    groups: [Vec<CandidateCounts>; group::LEVELS],
    /// The requests that are unlike those which the service has served, as one entry.
    unfamiliar: Vec<CandidateCounts>,
    pub(crate) endpoints: EndpointFailures,
}

/// A URL's or client's share of the traffic, as two counts: its own requests, then all requests.
pub type Part = (u64, u64);

fn bad(seen: Seen) -> u64 {
    let counts = seen.as_slow();
    counts.failures + counts.overloads + counts.slow
}

/// Adds an outcome to its entry in `tracked`, or starts an entry if the outcome is bad.
fn add_one(
    tracked: &mut Vec<CandidateCounts>,
    by: GroupBy,
    hash: u64,
    seen: Seen,
    now: Timestamp,
    part: &impl Fn(GroupBy, u64) -> Part,
) {
    let mut all = tracked.iter_mut();
    if let Some(accused) = all.find(|accused| (accused.by, accused.hash) == (by, hash)) {
        if bad(seen) > 0 && accused.share_of < LEAST_SHARED {
            accused.set_share(part(by, hash));
        }
        accused.add(seen, now);
    } else if bad(seen) > 0 && has_room_to_track(tracked, by, now) {
        let mut accused = CandidateCounts {
            by,
            hash,
            outcomes: Window::default(),
            share: 0.0,
            share_of: 0,
            unreported: Window::default(),
            failed_at: now,
            own: Seen::default(),
        };
        accused.set_share(part(by, hash));
        accused.add(seen, now);
        tracked.push(accused);
    }
}

/// Returns whether there is room to track another failing URL or client. If the table is full,
/// tries to make room by evicting an entry that has only one failure.
fn has_room_to_track(tracked: &mut Vec<CandidateCounts>, by: GroupBy, now: Timestamp) -> bool {
    let alike = tracked.iter().filter(|accused| accused.by == by);
    if alike.count() < MAX_ACCUSED {
        return true;
    }
    let spare = tracked.iter().position(|accused| {
        let replaceable = now.since(accused.failed_at) >= REPLACEABLE_AFTER;
        accused.by == by && replaceable && bad(accused.own) <= 1
    });
    spare.map(|at| tracked.swap_remove(at)).is_some()
}

impl OutlierTracker {
    /// Returns the statistics of every URL and client that is being tracked because its requests
    /// are failing.
    pub fn accused(&self) -> &[CandidateCounts] {
        &self.accused
    }

    /// Adds one outcome to the statistics of its URL and its client. `part` supplies the traffic share
    /// of one that has just started failing.
    pub(crate) fn count(
        &mut self,
        note: &OutcomeSample,
        now: Timestamp,
        part: &impl Fn(GroupBy, u64) -> Part,
    ) {
        for (by, hash) in [(GroupBy::Url, note.url), (GroupBy::Caller, note.caller)] {
            add_one(&mut self.accused, by, hash, note.seen, now, part);
        }
    }

    /// Adds one outcome to the statistics of the groups with the given `keys`.
    pub(crate) fn count_groups(
        &mut self,
        keys: [u16; group::LEVELS],
        seen: Seen,
        now: Timestamp,
        part: &impl Fn(GroupBy, u64) -> Part,
    ) {
        for (level, (tracked, key)) in self.groups.iter_mut().zip(keys).enumerate() {
            if key != 0 {
                add_one(
                    tracked,
                    GroupBy::Url,
                    group::hash(level, key),
                    seen,
                    now,
                    part,
                );
            }
        }
    }

    /// Adds the outcome of a request that is unlike those which the service has served.
    pub(crate) fn count_unfamiliar(
        &mut self,
        seen: Seen,
        now: Timestamp,
        part: &impl Fn(GroupBy, u64) -> Part,
    ) {
        add_one(
            &mut self.unfamiliar,
            GroupBy::Url,
            group::UNFAMILIAR,
            seen,
            now,
            part,
        );
    }

    /// Returns everything that the local breaker may blame for the backend's failures.
    pub(crate) fn evidence(&self) -> Vec<fleet_rules::OutlierCandidate> {
        let tracked = self.accused.iter().chain(self.groups.iter().flatten());
        let tracked = tracked
            .chain(&self.unfamiliar)
            .map(CandidateCounts::evidence);
        tracked.chain(self.endpoints.evidence()).collect()
    }

    /// Forgets outcomes older than `keep`, the period that the breaker evaluates, and stops
    /// tracking URLs and clients that have not failed in that period.
    pub fn expire(&mut self, now: Timestamp, keep: Duration) {
        self.endpoints.expire(now, keep);
        for tracked in [&mut self.accused, &mut self.unfamiliar]
            .into_iter()
            .chain(&mut self.groups)
        {
            tracked.retain(|accused| now.since(accused.failed_at) < keep);
            for accused in tracked {
                accused.outcomes.compact(now, keep);
                accused.unreported.compact(now, keep);
            }
        }
    }

    /// Returns the worst-failing URLs and clients for a report to the control plane, and marks
    /// their outcomes as reported. They are ranked by their number of failed or slow requests.
    /// Those without unreported outcomes are skipped.
    pub fn take_worst(&mut self) -> Vec<fleet_rules::OutlierCandidate> {
        let mut worst = take_worst_of(&mut self.accused, MAX_REPORTED);
        worst.extend(self.endpoints.take_unreported());
        worst.extend(take_worst_of(&mut self.unfamiliar, 1));
        for tracked in &mut self.groups {
            worst.extend(take_worst_of(tracked, group::KEPT / group::LEVELS));
        }
        worst
    }
}

/// Takes the unreported outcomes of the `most` worst URLs in `tracked`, and of as many clients.
fn take_worst_of(
    tracked: &mut [CandidateCounts],
    most: usize,
) -> Vec<fleet_rules::OutlierCandidate> {
    let mut worst: Vec<&mut CandidateCounts> = tracked.iter_mut().collect();
    worst.sort_by_key(|accused| std::cmp::Reverse(accused.weight()));
    let mut left = [most; 2];
    let named = worst.into_iter().filter(|accused| {
        let left = &mut left[accused.by as usize];
        let named = *left > 0;
        *left = left.saturating_sub(1);
        named
    });
    let new = named.filter(|accused| !accused.unreported.is_empty());
    new.map(|accused| {
        let window = std::mem::take(&mut accused.unreported);
        accused.with(window)
    })
    .collect()
}

impl CandidateCounts {
    /// Returns this URL's or client's outcomes and traffic share as a
    /// `fleet_rules::OutlierCandidate`, which the breaker can evaluate.
    pub fn evidence(&self) -> fleet_rules::OutlierCandidate {
        self.with(self.outcomes.clone())
    }

    fn with(&self, window: Window) -> fleet_rules::OutlierCandidate {
        fleet_rules::OutlierCandidate {
            kind: match self.by {
                GroupBy::Url => OutlierKind::Url,
                GroupBy::Caller => OutlierKind::Caller,
            },
            hash: self.hash,
            window,
            share: self.share,
            share_of: self.share_of,
        }
    }

    fn set_share(&mut self, (own, all): Part) {
        self.share = own as f64 / all.max(1) as f64;
        self.share_of = all;
    }

    fn add(&mut self, seen: Seen, now: Timestamp) {
        self.outcomes.add(now, seen);
        self.unreported.add(now, seen);
        self.own += seen;
        if bad(seen) > 0 {
            self.failed_at = now;
        }
    }

    /// Returns how many recent requests of this URL or client failed or were slow. The count is
    /// used to pick the worst offenders for a report.
    fn weight(&self) -> u64 {
        bad(self.outcomes.seen_since(Timestamp::default()))
    }
}

#[cfg(test)]
mod tests {
    use fleet_rules::Counts;

    use super::*;

    const GOOD: Counts = Counts {
        requests: 1,
        failures: 0,
        overloads: 0,
        slow: 0,
    };
    const FAILED: Counts = Counts {
        failures: 1,
        ..GOOD
    };

    fn at(millis: u64) -> Timestamp {
        Timestamp::from_millis(millis)
    }

    fn note(url: u64, caller: u64, counts: Counts) -> OutcomeSample {
        OutcomeSample {
            url,
            caller,
            seen: counts.into(),
        }
    }

    /// Records one request every 20 ms, each from a different client.
    fn blame(requests: u64, of: impl Fn(u64) -> (u64, Counts)) -> OutlierTracker {
        let mut blame = OutlierTracker::default();
        for nth in 0..requests {
            let (url, counts) = of(nth);
            blame.count(&note(url, 1000 + nth, counts), at(20 * nth), &|_, _| {
                (0, 64)
            });
        }
        blame
    }

    #[test]
    fn outcomes_count_from_the_first_failure_on() {
        let blame = blame(10, |nth| match nth {
            4 | 6 => (1, FAILED),
            _ => (1, GOOD),
        });
        let accused = blame.accused().iter().find(|a| a.by == GroupBy::Url);
        let total = accused.map(|a| a.outcomes.total_since(at(0)));
        let expected = Counts {
            requests: 6,
            failures: 2,
            ..Counts::default()
        };
        assert_eq!(total, Some(expected));
        let callers = blame.accused().iter().filter(|a| a.by == GroupBy::Caller);
        assert_eq!(callers.count(), 2);
    }

    #[test]
    fn the_worst_are_reported_and_nothing_twice() {
        let mut blame = blame(100, |nth| match nth % 2 {
            0 => (7, FAILED),
            _ => (100 + nth, FAILED),
        });
        let first = blame.take_worst();
        let urls: Vec<_> = first
            .iter()
            .filter(|a| a.kind == OutlierKind::Url)
            .collect();
        assert_eq!(urls.len(), MAX_REPORTED);
        assert_eq!(urls[0].hash, 7);
        assert_eq!(urls[0].window.total_since(at(0)).failures, 50);
        assert!(blame.take_worst().iter().all(|accused| accused.hash != 7));
        assert!(blame.accused().len() <= 2 * MAX_ACCUSED);
    }

    #[test]
    fn a_caller_that_fails_no_more_is_forgotten_with_the_evidence() {
        let mut blame = blame(1, |_| (7, FAILED));
        let keep = Duration::from_secs(10);
        blame.expire(at(9_999), keep);
        assert!(!blame.accused().is_empty());
        blame.expire(at(10_000), keep);
        assert!(blame.accused().is_empty());
    }
}
