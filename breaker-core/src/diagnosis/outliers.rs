//! Detects when a single URL, path prefix, client or endpoint causes a backend's failures.
//!
//! One broken URL, one client that repeats a bad request, or one dead instance says nothing about
//! the backend's other traffic. The breaker therefore stays closed unless the failures are also
//! evident in the remaining requests. The same principle protects against a single agent with a
//! broken network path.

mod endpoint;
#[doc(hidden)]
pub mod group;

use std::time::Duration;

pub(crate) use self::endpoint::blame_endpoint;
use crate::{
    evidence::Rule,
    rules::{Exception, Mechanism},
    time::Timestamp,
    window::{Window, slot_start},
};

/// The property that failing requests have in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum OutlierKind {
    /// The requests have the same method and path, ignoring identifiers in the path.
    Url,
    /// The requests come from the same client.
    Caller,
}

/// A URL or client with failed requests, tracked to check whether it alone causes a backend's
/// failures.
#[derive(Debug, Clone, PartialEq)]
pub struct OutlierCandidate {
    /// Whether this entry tracks a URL or a client.
    pub kind: OutlierKind,
    /// The hash that identifies the URL or client. Every agent computes the same value.
    pub hash: u64,
    /// The outcomes of this URL's or client's requests, counted from its first failure. They are
    /// subtracted from the backend's totals to check whether the remaining traffic is healthy.
    pub window: Window,
    /// The share of the service's served requests that belonged to this URL or client before its
    /// first failure, from 0 to 1. Its retries and its moves to another region do not raise it.
    pub share: f64,
    /// The size of the sample behind `share` (this URL's or client's share of the traffic), in
    /// requests summed over all agents.
    pub share_of: u64,
}

/// The maximum number of failing URLs and clients tracked for one backend, across all agents.
pub const ACCUSED_KEPT: usize = 16;

/// The share of a backend's traffic from which one failing URL or client makes the whole backend
/// count as failing. At this share or more, too little other traffic remains to show that the
/// backend is healthy.
pub(crate) const NEARLY_ALL: f64 = 0.8;

/// The share of the served traffic up to which failing requests are a small part of a service.
pub(crate) const SMALL_PART: f64 = 0.2;

/// The number of served requests that shows that a service has other URLs or clients.
const LEAST_OTHERS: u64 = 3;

/// A client with up to the share `AWAITS_UP_TO` of the traffic may fail `AWAITED_FOR` times before
/// another client's request shows whose fault it is. With a larger share, the wait would be too long.
const AWAITS_UP_TO: f64 = 0.95;
const AWAITED_FOR: u64 = 30;

/// A backend that responds to nobody for this long is at fault itself, whatever it was asked.
const SILENT_FOR: Duration = Duration::from_secs(5);

/// The minimum number of requests needed to measure a URL's or client's share of the traffic.
/// Smaller samples mislead: an agent's first request is always 100 % of its traffic.
pub const LEAST_SHARED: u64 = 20;

/// The single URL or client that causes a backend's failures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Outlier {
    /// Whether a URL or a client causes the failures.
    pub kind: OutlierKind,
    /// The number of requests that the blamed URL or client has had, counted from its first
    /// failure.
    pub requests: u64,
    /// The number of the blamed URL's or client's requests that failed or were slow.
    pub bad: u64,
}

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
    /// Returns how many of this URL's or client's requests failed, got an overload response or were
    /// slow.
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
        let is_small = self.share_of >= least && self.share <= SMALL_PART;
        (self.share_of >= LEAST_SHARED || is_small).then_some(self.share)
    }

    /// Merges the traffic share that `other` measured for the same URL or client into this entry.
    /// The two shares are averaged, each weighted by the number of requests it was measured over.
    fn add_share(&mut self, other: &Self) {
        let of = self.share_of.saturating_add(other.share_of);
        if of > 0 {
            let part = |one: &Self| one.share * one.share_of as f64 / of as f64;
            self.share = part(self) + part(other);
            self.share_of = of;
        }
    }
}

/// Returns the one URL or client that explains the backend's failures, if there is one. Such
/// failures should not open the breaker, because the other requests are healthy.
///
/// `seen` holds all of the backend's request outcomes, and only failures after the time `since`
/// count. `lately` is the start of the recent period whose length is the policy's `window` setting.
pub(crate) fn blame(
    rule: &Rule,
    seen: &Window,
    accused: &[OutlierCandidate],
    since: Timestamp,
    lately: Timestamp,
) -> Option<Outlier> {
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
        let is_alone = bad > 0
            && leaves_others
            && rule.score(&others, began).nats < rule.lean()
            && !(is_silent(seen, began) && Mechanism::SilentBackend.decides());
        is_alone.then_some(Outlier {
            kind: one.kind,
            requests: own.requests,
            bad,
        })
    };
    let all = rule.bad_of(rule.total(seen, since));
    // Blame a URL or client only if it accounts for at least half of the failures. If most failures
    // are elsewhere, the backend itself is the cause.
    let worst = accused
        .iter()
        .filter(|one| !one.is_endpoint() && (one.level().is_none() || one.is_small_prefix()))
        .filter_map(alone);
    worst
        .filter(|one| 2 * one.bad >= all)
        .max_by_key(|one| one.bad)
}

/// Returns whether the backend has let requests wait since `from`, and has responded to none. Its
/// clients then often send only their first call, which makes one URL look guilty.
fn is_silent(seen: &Window, from: Timestamp) -> bool {
    let ended = seen.total_since(from);
    let latest = seen.seen().next_back().map(|(index, _)| slot_start(index));
    ended.failures.min(ended.slow) >= ended.requests
        && latest.is_some_and(|latest| latest.since(from) >= SILENT_FOR)
}
