//! Detects when a single endpoint causes a backend's failures, so that the breaker stays closed.
//!
//! For compatibility, agents report a failing endpoint in the same format as a failing client, with
//! a marker in its hash. An older control plane treats the entry as a failing client, so it still
//! stores and forwards the entry and keeps the breaker closed.

use super::{LEAST_SHARED, Outlier, OutlierCandidate, OutlierKind};
use crate::{
    evidence::Rule,
    shed::ShedKey,
    time::Timestamp,
    window::{SLOT, Window},
};

/// The marker that distinguishes a failing endpoint from a failing client, because agents report
/// both in the same format. It is stored in the upper 32 bits of the endpoint's hash.
const MARK: u64 = u32::from_be_bytes(*b"endp") as u64;

/// Thresholds for deciding that a whole backend is failing, and not just one of its endpoints. The
/// remaining endpoints together must have at least `SIBLINGS_FAIL` failures. They must also have
/// one failure for every `OWN_FOR_ONE` failures of the worst endpoint: for example, 5 if the worst
/// endpoint has 20.
const SIBLINGS_FAIL: u64 = 2;
const OWN_FOR_ONE: u64 = 4;

impl OutlierCandidate {
    /// Creates an entry that tracks one endpoint's `failures`, to check whether that endpoint alone
    /// causes the backend's failures. `key` identifies the endpoint and is the same at every agent.
    pub fn endpoint(key: ShedKey, failures: Window) -> Self {
        Self {
            kind: OutlierKind::Caller,
            hash: MARK << 32 | key.bits() >> 32,
            window: failures,
            share: 0.5,
            share_of: LEAST_SHARED,
        }
    }

    pub(super) const fn is_endpoint(&self) -> bool {
        self.hash >> 32 == MARK
    }
}

impl Outlier {
    /// Returns whether a backend's failures are blamed on one endpoint, as opposed to a URL or
    /// client. `requests` is 0 for an endpoint, because only an endpoint's failures are counted,
    /// not its requests.
    pub(crate) const fn is_endpoint(&self) -> bool {
        self.requests == 0
    }
}

/// Returns the endpoint that accounts for nearly all failed requests since the failures began, if
/// there is one. `seen` holds all of the backend's outcomes.
pub(crate) fn blame_endpoint(
    rule: &Rule,
    seen: &Window,
    accused: &[OutlierCandidate],
    since: Timestamp,
) -> Option<Outlier> {
    let endpoints = accused.iter().filter(|one| one.is_endpoint());
    endpoints.clone().next()?;
    let score = rule.score(seen, since);
    let bad = endpoints
        .map(|one| rule.bad_of(one.window.total_since(score.onset - SLOT)))
        .max()?
        .min(score.bad);
    let of_siblings = score.bad - bad;
    (bad > of_siblings && of_siblings < SIBLINGS_FAIL.max(bad / OWN_FOR_ONE)).then_some(Outlier {
        kind: OutlierKind::Caller,
        requests: 0,
        bad,
    })
}
