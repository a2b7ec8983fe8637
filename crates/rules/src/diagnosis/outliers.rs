//! Cuts a breaker's evidence by URL, path prefix, client and endpoint, to locate its
//! fault. One broken URL or one dead instance says nothing about a backend's other traffic.

mod endpoint;
pub mod group;

use std::time::Duration;

use self::endpoint::blame_endpoint;
pub use crate::evidence::outlier::{Outlier, OutlierKind};
use crate::{
    diagnosis::{
        comparison::Share,
        condition::PAUSE,
        locate::{Action, Axis, NEARLY_ALL, Slice, from_rate, locate},
    },
    evidence::{CONVICT_SCORE, Rule, TripReason},
    rules::{Exception, Mechanism},
    time::Timestamp,
    window::{Window, slot_start},
};

/// A URL or client whose requests have failed.
#[derive(Debug, Clone, PartialEq)]
pub struct OutlierCandidate {
    /// Whether this entry tracks a URL or a client.
    pub kind: OutlierKind,
    /// The hash that identifies the URL or client. Every agent computes the same value.
    pub hash: u64,
    /// The outcomes of its requests, from its first failure on.
    pub window: Window,
    /// The share of the service's served requests that belonged to this URL or client before its
    /// first failure, from 0 to 1. Its retries and its moves to another region do not raise it.
    pub share: f64,
    /// The number of requests over which `share` was measured, at all agents together.
    pub share_of: u64,
}

/// The maximum number of failing URLs and clients tracked for one backend, across all agents.
pub const ACCUSED_KEPT: usize = 16;

/// The share of the served traffic up to which failing requests are a small part of a service.
pub(crate) const SMALL_PART: f64 = 0.2;

/// Requests are extra traffic if they are this many times as frequent as normal. Retries stay below that.
pub(crate) const SURPLUS: f64 = 4.0;

/// The number of served requests that shows that a service has other URLs or clients.
const LEAST_OTHERS: u64 = 3;

/// A client with up to the share `AWAITS_UP_TO` of the traffic may fail `AWAITED_FOR` times before
/// another client's request shows whose fault it is. With a larger share, the wait would be too long.
const AWAITS_UP_TO: f64 = 0.95;
const AWAITED_FOR: u64 = 30;

/// A backend or endpoint that responds to nobody for this long is at fault itself, whatever it was asked.
pub(crate) const SILENT_FOR: Duration = Duration::from_secs(5);

/// A shorter silence suffices if so many other requests would normally have been served in it.
const MISSED_RESPONSES: u64 = 8;

/// The minimum number of requests needed to measure a URL's or client's share of the traffic.
/// Smaller samples mislead: an agent's first request is always 100 % of its traffic.
pub const LEAST_SHARED: u64 = 20;

impl Outlier {
    /// Returns the exception by which this outlier keeps a breaker closed.
    pub(crate) const fn exception(&self) -> Exception {
        match self.kind {
            _ if self.is_endpoint() => Exception::OneEndpoint,
            OutlierKind::Url => Exception::OneUrl,
            OutlierKind::Caller => Exception::OneClient,
        }
    }
}

/// Merges the failing URLs and clients reported by other agents or replicas into `all`.
pub fn merge(all: &mut Vec<OutlierCandidate>, others: &[OutlierCandidate]) {
    for other in others {
        let same = |a: &&mut OutlierCandidate| (a.kind, a.hash) == (other.kind, other.hash);
        match all.iter_mut().find(same) {
            Some(known) => {
                known.window.merge(&other.window);
                known.add_share(other);
            }
            None => all.push(other.clone()),
        }
    }
    if all.len() > ACCUSED_KEPT {
        all.sort_by_key(|a| (std::cmp::Reverse(a.bad()), a.kind, a.hash));
        // Groups have room of their own, because they would crowd out the URLs that they contain.
        let mut room = [ACCUSED_KEPT, group::KEPT];
        all.retain(|one| {
            let room = &mut room[usize::from(one.level().is_some())];
            std::mem::replace(room, room.saturating_sub(1)) > 0
        });
    }
}

impl OutlierCandidate {
    pub(crate) const fn axis(&self) -> Axis {
        match self.kind {
            OutlierKind::Url => Axis::Url,
            OutlierKind::Caller => Axis::Client,
        }
    }

    /// Returns how many of its requests failed, were rejected or were slow.
    fn bad(&self) -> u64 {
        let all = self.window.total_since(Timestamp::default());
        all.failures + all.overloads + all.slow
    }

    /// Returns this URL's or client's share of the served traffic, if the sample is large enough. A
    /// small sample can only show that the service has other URLs or clients. One request suffices
    /// for a client, because a service that has two clients usually has many.
    pub(crate) fn known_share(&self) -> Option<f64> {
        let least = match self.kind {
            OutlierKind::Url => LEAST_OTHERS,
            OutlierKind::Caller => 1,
        };
        // A small sample makes too many requests look unfamiliar, and never too few.
        let is_bounded = self.share <= SMALL_PART || self.hash == group::UNFAMILIAR;
        let is_small = self.share_of >= least && is_bounded;
        (self.share_of >= LEAST_SHARED || is_small).then_some(self.share)
    }

    /// Averages the two shares of the traffic, weighted by their samples.
    fn add_share(&mut self, other: &Self) {
        let of = self.share_of.saturating_add(other.share_of);
        if of > 0 {
            let part = |one: &Self| one.share * one.share_of as f64 / of as f64;
            self.share = part(self) + part(other);
            self.share_of = of;
        }
    }
}

/// Returns the endpoint, URL or client to which the faults in `seen` after `since` are confined, if any.
/// `lately` is the start of the policy's `window`.
pub(crate) fn blame(
    rule: &Rule,
    seen: &Window,
    accused: &[OutlierCandidate],
    since: Timestamp,
    lately: Timestamp,
) -> Option<Outlier> {
    blame_one(rule, seen, accused, since, lately)
        .or_else(|| blame_scan(rule, seen, accused, since, lately))
}

/// Returns the unfamiliar requests if they far exceed their normal share, and the other requests would open no
/// breaker. A scan then does not turn another harmless fault into an outage.
fn blame_scan(
    rule: &Rule,
    seen: &Window,
    accused: &[OutlierCandidate],
    since: Timestamp,
    lately: Timestamp,
) -> Option<Outlier> {
    let scan = accused.iter().find(|one| one.hash == group::UNFAMILIAR)?;
    let share = scan.known_share().filter(|share| *share < NEARLY_ALL)?;
    let rest = seen.without(&scan.window);
    let began = slot_start(scan.window.oldest_slot(|_| true)?).max(since);
    let (own, others) = (rule.total(&scan.window, began), rule.total(&rest, began));
    let normal = others.requests as f64 * share / (1.0 - share);
    let is_surplus = own.requests as f64 > SURPLUS * (normal + 1.0);
    let bad = rule.bad_of(rule.total(&rest, since));
    let is_harmless = || {
        // The scan's own URLs and clients have more failures than the rest.
        let is_within = |one: &&OutlierCandidate| {
            one.hash != scan.hash && rule.bad_of(rule.total(&one.window, since)) <= bad + 1
        };
        let accused = Vec::from_iter(accused.iter().filter(is_within).cloned());
        rule.score(&rest, since).nats < CONVICT_SCORE / 2.0
            || blame_one(rule, &rest, &accused, since, lately).is_some()
    };
    let outlier = Outlier {
        kind: OutlierKind::Url,
        is_unfamiliar: true,
        requests: own.requests,
        bad: rule.bad_of(own),
    };
    (is_surplus && outlier.bad >= bad && outlier.exception().is_on() && is_harmless())
        .then_some(outlier)
}

/// Returns the single source to which the faults are confined.
fn blame_one(
    rule: &Rule,
    seen: &Window,
    accused: &[OutlierCandidate],
    since: Timestamp,
    lately: Timestamp,
) -> Option<Outlier> {
    let all = rule.bad_of(rule.total(seen, since));
    let is_slow = rule.reason == TripReason::SlowCallRate;
    if accused.is_empty()
        || all == 0
        || (is_slow && has_fallen_silent(seen) && Mechanism::SilentBackend.decides())
    {
        return None;
    }
    let served = |window: &Window, from| {
        let counts = rule.total(window, from);
        counts.requests - rule.bad_of(counts)
    };
    let urls = || {
        let all = accused.iter();
        all.filter(|one| one.kind == OutlierKind::Url && one.level().is_none())
    };
    let alone = |one: &OutlierCandidate| {
        let own = rule.total(&one.window, since);
        let bad = rule.bad_of(own);
        let began = one
            .window
            .oldest_slot(|seen| rule.bad_of(rule.of(seen)) > 0)?;
        let began = slot_start(began).max(since);
        let others = seen.without(&one.window);
        let leaves_others = match one.known_share() {
            // Other traffic on other URLs may be a mere monitor, which proves nothing.
            Some(share) if share >= NEARLY_ALL && one.kind == OutlierKind::Caller => {
                let on_its_urls: u64 = urls().map(|url| served(&url.window, began)).sum();
                let awaits = bad < AWAITED_FOR && rule.total(&others, began).requests == 0;
                (share < 1.0 && on_its_urls > served(&one.window, began))
                    || (share <= AWAITS_UP_TO && awaits)
            }
            Some(share) => share < NEARLY_ALL,
            None => {
                let requests = |of: &Window| of.total_since(since.max(lately)).requests as f64;
                requests(&one.window) < NEARLY_ALL * requests(seen).max(1.0)
                    || served(&others, began.max(lately)) >= LEAST_OTHERS
            }
        };
        let rest = rule.total(&others, began);
        let slice = Slice {
            axis: one.axis(),
            faults: Share::of(bad, all),
            rest: Share::of(rule.bad_of(rest), rest.requests),
            stands_for_all: !leaves_others
                || (is_silent(seen, began) && Mechanism::SilentBackend.decides()),
        };
        // A failure elsewhere is rare, whereas every service has a few slow calls.
        let is_faulty = |rest| {
            if is_slow {
                from_rate(0.5)(rest)
            } else {
                rule.score(&others, began).nats >= rule.lean()
            }
        };
        locate(Action::OpenBreaker, slice, is_faulty).map(|_| Outlier {
            kind: one.kind,
            is_unfamiliar: one.hash == group::UNFAMILIAR,
            requests: own.requests,
            bad,
        })
    };
    blame_endpoint(rule, seen, accused, since).or_else(|| {
        let sources = accused
            .iter()
            .filter(|one| !one.is_endpoint() && (one.level().is_none() || one.may_be_blamed()));
        sources
            .filter_map(alone)
            .max_by_key(|one| (one.bad, !one.is_unfamiliar))
    })
}

/// Returns whether a backend's other traffic has stopped since some of its requests began to hang.
fn has_fallen_silent(seen: &Window) -> bool {
    let (Some(served), Some((newest, _))) = (seen.last_served(), seen.seen().next_back()) else {
        return false;
    };
    let lasted = slot_start(newest).since(served);
    let hanging = seen.seen_since(served);
    let before = seen
        .total_since(served - lasted)
        .saturating_sub(hanging.counts);
    lasted >= PAUSE && before.requests >= hanging.overdue.saturating_add(MISSED_RESPONSES)
}

/// Returns whether the backend has let requests wait since `from`, and has responded to none. Its
/// clients then often send only their first call, which makes one URL look guilty.
fn is_silent(seen: &Window, from: Timestamp) -> bool {
    let ended = seen.total_since(from);
    let latest = seen.seen().next_back().map(|(index, _)| slot_start(index));
    ended.failures.min(ended.slow) >= ended.requests
        && latest.is_some_and(|latest| latest.since(from) >= SILENT_FOR)
}
