//! URLs, callers and endpoints whose requests fail. Evidence must still convict without the worst of them, as it must
//! without the worst agent: one broken URL, one caller that repeats a bad request, or one instance that dies says nothing
//! about the backend's other traffic.

mod endpoint;

pub(crate) use self::endpoint::blame_endpoint;
use crate::{
    evidence::Rule,
    time::Timestamp,
    window::{Window, slot_start},
};

/// The property that failing requests have in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AccusedKind {
    /// The same method and path, identifiers left out.
    Url,
    /// The same caller.
    Caller,
}

/// One URL, or one caller, whose requests failed.
#[derive(Debug, Clone, PartialEq)]
pub struct Accused {
    /// Which of the two.
    pub kind: AccusedKind,
    /// Identifies it; the same at every agent.
    pub hash: u64,
    /// Outcomes of its requests since the first failure.
    pub window: Window,
    /// Its share of the backend's requests before that, 0 to 1.
    pub share: f64,
    /// Requests that `share` was measured over, by all agents together.
    pub share_of: u64,
}

/// Most URLs and callers kept for one backend, over all agents.
pub const ACCUSED_KEPT: usize = 16;

/// From this share of the requests on, a URL or caller counts as the backend itself: there is
/// too little other traffic to compare it with.
const NEARLY_ALL: f64 = 0.8;

/// A share measured over fewer requests is ignored: an agent's first request is always 100 % of
/// its traffic.
pub const LEAST_SHARED: u64 = 20;

/// The single URL or caller that causes the failures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Blamed {
    /// Which of the two.
    pub kind: AccusedKind,
    /// Its requests since the first that failed.
    pub requests: u64,
    /// Of those, bad ones.
    pub bad: u64,
}

/// Adds what other agents or replicas counted.
pub fn merge(all: &mut Vec<Accused>, others: &[Accused]) {
    for other in others {
        let same = |a: &&mut Accused| (a.kind, a.hash) == (other.kind, other.hash);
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
        all.truncate(ACCUSED_KEPT);
    }
}

impl Accused {
    /// Bad outcomes of every kind.
    fn bad(&self) -> u64 {
        let all = self.window.total_since(Timestamp::default());
        all.failures + all.overloads + all.slow
    }

    /// Its share of the requests before the failures; of those since, if too few were counted
    /// before.
    fn known_share(&self, seen: &Window, since: Timestamp) -> f64 {
        if self.share_of >= LEAST_SHARED {
            return self.share;
        }
        let requests = |window: &Window| window.total_since(since).requests as f64;
        requests(&self.window) / requests(seen).max(1.0)
    }

    /// The mean of both shares, weighted by their requests.
    fn add_share(&mut self, other: &Self) {
        let of = self.share_of.saturating_add(other.share_of);
        if of > 0 {
            let part = |one: &Self| one.share * one.share_of as f64 / of as f64;
            self.share = part(self) + part(other);
            self.share_of = of;
        }
    }
}

/// The URL or caller without which the evidence since `since` would not convict the backend.
/// `seen` holds all of the backend's outcomes; the policy's window begins `lately`.
pub(crate) fn blame(
    rule: &Rule,
    seen: &Window,
    accused: &[Accused],
    since: Timestamp,
    lately: Timestamp,
) -> Option<Blamed> {
    let alone = |one: &Accused| {
        let own = rule.total(&one.window, since);
        let bad = rule.bad_of(own);
        let began = one
            .window
            .oldest_slot(|seen| rule.bad_of(rule.of(seen)) > 0)?;
        let others = seen.without(&one.window);
        let others = rule.score(&others, slot_start(began).max(since));
        let counts = bad > 0 && one.known_share(seen, since.max(lately)) < NEARLY_ALL;
        (counts && others.nats < rule.lean()).then_some(Blamed {
            kind: one.kind,
            requests: own.requests,
            bad,
        })
    };
    let all = rule.bad_of(rule.total(seen, since));
    // If at least half of the failures are of other URLs and callers, the backend is the cause.
    let worst = accused
        .iter()
        .filter(|one| !one.is_endpoint())
        .filter_map(alone);
    worst
        .filter(|one| 2 * one.bad >= all)
        .max_by_key(|one| one.bad)
}
