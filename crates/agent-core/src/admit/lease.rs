//! Trial leases. A lease is permission to send one trial request, which tests whether a backend
//! with a HALF_OPEN breaker has recovered. The first request to claim a lease becomes the trial.

use std::{
    sync::{
        Arc,
        atomic::{
            AtomicU8,
            Ordering::{AcqRel, Acquire, Relaxed, Release},
        },
    },
    time::Duration,
};

use fleet_rules::{OutcomeClass, Timestamp, breaker::TrialOutcome};

use crate::admit::backend::SharedState;

/// Permission to send one trial request, which tests whether a backend with a HALF_OPEN breaker has
/// recovered.
#[derive(Debug)]
pub struct Lease {
    /// The lease's ID, assigned by the control plane or by the local breaker.
    pub id: String,
    /// The time from which any request may claim this lease and become the trial request. Before
    /// this time, only reads may claim the lease.
    pub any_from: Timestamp,
    /// The last moment at which a request may claim this lease and become the trial request. The
    /// deadline leaves time to return an unclaimed lease to its issuer before the lease expires.
    pub claim_until: Timestamp,
    state: AtomicU8,
}

/// The state of a lease (permission to send one trial request) that no request has claimed yet.
const FREE: u8 = 0;
/// The value of `Lease::state` while the trial request is in flight.
const CLAIMED: u8 = 1;
/// The value of `Lease::state` after the trial request has succeeded. This value and all higher
/// ones are final states.
const SUCCEEDED: u8 = 2;
const FAILED: u8 = 3;
const RETURNED: u8 = 4;
/// The value of `Lease::state` if the trial request was served, but much more slowly than the
/// baseline.
const SLOW: u8 = 5;

impl Lease {
    /// Creates a lease, which permits one trial request and expires after `expires_in`. `total` is
    /// the longest that a request can take.
    ///
    /// The lease can be claimed only while at least `total` remains, so that the trial ends before
    /// the next lease is granted. For example, a lease of 11 s with a `total` of 10 s can be
    /// claimed during its first second. If the service `has_reads`, the first half of
    /// the time for claiming is reserved for them.
    pub fn new(
        id: String,
        now: Timestamp,
        expires_in: Duration,
        total: Duration,
        has_reads: bool,
    ) -> Self {
        let slack = expires_in.saturating_sub(total);
        let claimable = if slack.is_zero() {
            expires_in / 2
        } else {
            slack
        };
        Self {
            id,
            any_from: if has_reads { now + claimable / 2 } else { now },
            claim_until: now + claimable,
            state: AtomicU8::new(FREE),
        }
    }

    /// Returns whether this permission to send a trial request is still unused: no request has
    /// claimed it, and it has not been returned.
    pub fn is_free(&self) -> bool {
        self.state.load(Acquire) == FREE
    }

    /// Returns whether a request may claim this lease at `now` and become the trial request.
    /// Writes must wait until `any_from`.
    pub(crate) fn is_for(&self, now: Timestamp, is_read: bool) -> bool {
        let open = now < self.claim_until && (is_read || now >= self.any_from);
        open && self.state.load(Relaxed) == FREE
    }

    /// Tries to reserve this lease for the calling request. Returns `true` if the request got the
    /// lease and is now the backend's trial request.
    pub(crate) fn claim(&self, now: Timestamp, is_read: bool) -> bool {
        self.is_for(now, is_read) && self.change(FREE, CLAIMED)
    }

    /// Gives up this lease unused, so that no request can claim it for a trial any more. Returns
    /// `false` if a request has already claimed the lease.
    pub fn give_back(&self) -> bool {
        self.change(FREE, RETURNED)
    }

    fn change(&self, from: u8, to: u8) -> bool {
        let changed = self.state.compare_exchange(from, to, AcqRel, Relaxed);
        changed.is_ok()
    }

    /// Records the outcome of the trial request. `slow` means that the request took much longer
    /// than the backend's baseline latency. A slow trial whose client disconnected counts as
    /// failed.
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

    /// Returns the outcome of the trial request that tests the backend's recovery, or `None` if
    /// that request has not finished.
    pub fn outcome(&self) -> Option<TrialOutcome> {
        match self.state.load(Acquire) {
            SUCCEEDED | SLOW => Some(TrialOutcome::Succeeded),
            FAILED => Some(TrialOutcome::Failed),
            RETURNED => Some(TrialOutcome::Returned),
            _ => None,
        }
    }

    /// Returns whether the trial request was served, but much more slowly than the baseline.
    pub fn was_slow(&self) -> bool {
        self.state.load(Acquire) == SLOW
    }

    /// Returns whether a trial request is in flight under this lease.
    pub fn is_claimed(&self) -> bool {
        self.state.load(Acquire) == CLAIMED
    }
}

/// A trial that is overdue, and whose client has been sent elsewhere. It fails if it is dropped without
/// a response.
#[derive(Debug)]
pub struct LateTrial {
    lease: Arc<Lease>,
    shared: Arc<SharedState>,
    class: OutcomeClass,
}

impl LateTrial {
    pub(crate) const fn new(lease: Arc<Lease>, shared: Arc<SharedState>) -> Self {
        Self {
            lease,
            shared,
            class: OutcomeClass::ClientGone,
        }
    }

    /// Ends the trial with the status of its response.
    pub fn responded(mut self, status: u16) {
        if !self.shared.failure_statuses.load().contains(&status) {
            self.class = OutcomeClass::of_http_status(status);
        }
    }
}

impl Drop for LateTrial {
    fn drop(&mut self) {
        self.lease.finish(self.class, true);
        self.shared.wake.notify_one();
    }
}

/// Leases are compared by ID, which is unique.
impl PartialEq for Lease {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id
    }
}
