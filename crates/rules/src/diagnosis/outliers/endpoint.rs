//! Detects when a single endpoint causes a backend's failures, so that the breaker stays closed.
//!
//! For compatibility, agents report a failing endpoint in the same format as a failing client, with
//! a marker in its hash. An older control plane treats the entry as a failing client, so it still
//! stores and forwards the entry and keeps the breaker closed.

use super::{LEAST_SHARED, Outlier, OutlierCandidate, OutlierKind};
use crate::{
    diagnosis::locate::{Action, Axis, OF_ALL_FAULTS, Slice, from_rate, locate},
    evidence::Rule,
    shed::ShedKey,
    time::Timestamp,
    window::{SLOT, Window},
};

/// The upper 32 bits of an endpoint's hash, which distinguish it from a client.
const MARK: u64 = u32::from_be_bytes(*b"endp") as u64;

impl OutlierCandidate {
    /// Creates the entry for an endpoint's `failures`. `key` is the same at every agent.
    pub fn endpoint(key: ShedKey, failures: Window) -> Self {
        Self {
            kind: OutlierKind::Caller,
            hash: MARK << 32 | key.bits() >> 32,
            window: failures,
            share: 0.5,
            share_of: LEAST_SHARED,
        }
    }

    pub(crate) const fn is_endpoint(&self) -> bool {
        self.hash >> 32 == MARK
    }
}

impl Outlier {
    /// Returns whether this is an endpoint, of which only the failures are counted.
    pub(crate) const fn is_endpoint(&self) -> bool {
        self.requests == 0
    }
}

/// Returns the endpoint to which the failures in `seen` are confined, if any.
pub(super) fn blame_endpoint(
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
    let slice = Slice::without_successes(Axis::Endpoint, bad, score.bad);
    locate(Action::OpenBreaker, slice, from_rate(OF_ALL_FAULTS)).map(|_| Outlier {
        kind: OutlierKind::Caller,
        is_unfamiliar: false,
        requests: 0,
        bad,
    })
}
