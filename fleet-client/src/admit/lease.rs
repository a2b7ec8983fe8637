//! Trial leases: the first request that claims one gets it.

use std::{
    sync::atomic::{
        AtomicU8,
        Ordering::{AcqRel, Acquire, Relaxed, Release},
    },
    time::Duration,
};

use breaker_core::{OutcomeClass, Timestamp, breaker::TrialOutcome};

/// Permission to send one trial request.
#[derive(Debug)]
pub struct Lease {
    /// Its id: the fleet's, or one of the local breaker.
    pub id: String,
    /// Until then only idempotent requests may claim it.
    pub any_from: Timestamp,
    /// End of the time for claims, early enough to return the lease.
    pub claim_until: Timestamp,
    state: AtomicU8,
}

/// `Lease::state`: not claimed.
const FREE: u8 = 0;
/// A request is on its way with it.
const CLAIMED: u8 = 1;
/// Ended, one for each outcome.
const SUCCEEDED: u8 = 2;
const FAILED: u8 = 3;
const RETURNED: u8 = 4;
/// Served, but much more slowly than usual.
const SLOW: u8 = 5;

impl Lease {
    /// A lease that expires in `expires_in`, for requests that take up to `total`.
    ///
    /// It can be claimed only while its request is sure to end before it expires; otherwise the
    /// next lease could be granted while this request still runs. If the service has
    /// `idempotent` requests, only they may claim it for half of that time.
    pub fn new(
        id: String,
        now: Timestamp,
        expires_in: Duration,
        total: Duration,
        idempotent: bool,
    ) -> Self {
        let slack = expires_in.saturating_sub(total);
        let claimable = if slack.is_zero() {
            expires_in / 2
        } else {
            slack
        };
        Self {
            id,
            any_from: if idempotent { now + claimable / 2 } else { now },
            claim_until: now + claimable,
            state: AtomicU8::new(FREE),
        }
    }

    /// No request has claimed it.
    pub fn is_free(&self) -> bool {
        self.state.load(Acquire) == FREE
    }

    /// Whether such a request may claim it now.
    pub(crate) fn is_for(&self, now: Timestamp, idempotent: bool) -> bool {
        let open = now < self.claim_until && (idempotent || now >= self.any_from);
        open && self.state.load(Relaxed) == FREE
    }

    /// Tries to take it for one request.
    pub(crate) fn claim(&self, now: Timestamp, idempotent: bool) -> bool {
        self.is_for(now, idempotent) && self.change(FREE, CLAIMED)
    }

    /// Returns it if it was not claimed. If this fails, a request has claimed it.
    pub fn give_back(&self) -> bool {
        self.change(FREE, RETURNED)
    }

    fn change(&self, from: u8, to: u8) -> bool {
        let changed = self.state.compare_exchange(from, to, AcqRel, Relaxed);
        changed.is_ok()
    }

    /// Its request ended; `slow`: after much longer than usual. A client that leaves after such
    /// a wait counts as a failure.
    pub(crate) fn finish(&self, class: OutcomeClass, slow: bool) {
        let state = match class {
            OutcomeClass::Success if slow => SLOW,
            OutcomeClass::Success => SUCCEEDED,
            OutcomeClass::Failure(_) | OutcomeClass::Overload => FAILED,
            OutcomeClass::ClientGone if slow => FAILED,
            OutcomeClass::ClientGone => RETURNED,
        };
        self.state.store(state, Release);
    }

    /// How it ended, if it has.
    pub fn outcome(&self) -> Option<TrialOutcome> {
        match self.state.load(Acquire) {
            SUCCEEDED | SLOW => Some(TrialOutcome::Succeeded),
            FAILED => Some(TrialOutcome::Failed),
            RETURNED => Some(TrialOutcome::Returned),
            _ => None,
        }
    }

    /// Its request was served, but much more slowly than usual.
    pub fn was_slow(&self) -> bool {
        self.state.load(Acquire) == SLOW
    }

    /// A request is on its way with it.
    pub fn is_claimed(&self) -> bool {
        self.state.load(Acquire) == CLAIMED
    }
}

/// Compares identity: two leases never share an id.
impl PartialEq for Lease {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id
    }
}
