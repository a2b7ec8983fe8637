//! An endpoint as a witness. Its failures travel as those of a caller with a marked hash, so that older control planes
//! store them, pass them on, and open nothing for them either.

use super::{Accused, AccusedKind, Blamed, LEAST_SHARED};
use crate::{
    evidence::Rule,
    shed::ShedKey,
    time::Timestamp,
    window::{SLOT, Window},
};

/// The upper half of an endpoint's hash.
const MARK: u64 = u32::from_be_bytes(*b"endp") as u64;

/// Siblings share an endpoint's trouble from so many failures on, and from one for so many of its own.
const SIBLINGS_FAIL: u64 = 2;
const OWN_FOR_ONE: u64 = 4;

impl Accused {
    /// The `failures` of an endpoint that has siblings. Its `key` is the same at every agent.
    pub fn endpoint(key: ShedKey, failures: Window) -> Self {
        Self {
            kind: AccusedKind::Caller,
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

impl Blamed {
    /// Whether it is an endpoint, of which only failures are counted.
    pub(crate) const fn is_endpoint(&self) -> bool {
        self.requests == 0
    }
}

/// The endpoint that has nearly all bad requests since their onset. `seen` holds all of the backend's outcomes.
pub(crate) fn blame_endpoint(
    rule: &Rule,
    seen: &Window,
    accused: &[Accused],
    since: Timestamp,
) -> Option<Blamed> {
    let endpoints = accused.iter().filter(|one| one.is_endpoint());
    endpoints.clone().next()?;
    let score = rule.score(seen, since);
    let bad = endpoints
        .map(|one| rule.bad_of(one.window.total_since(score.onset - SLOT)))
        .max()?
        .min(score.bad);
    let of_siblings = score.bad - bad;
    (bad > of_siblings && of_siblings < SIBLINGS_FAIL.max(bad / OWN_FOR_ONE)).then_some(Blamed {
        kind: AccusedKind::Caller,
        requests: 0,
        bad,
    })
}
