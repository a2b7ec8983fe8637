//! Says which reasons prove that a region does not serve a request, and applies
//! [`breaker_core::moves`] to them. Every move that the failover plan does not prescribe is checked
//! here.

use std::time::Duration;

use super::gate::Admission;
use breaker_core::{Timestamp, moves::Grounds, rules::Exception};

use crate::admit::{
    backend::{Shard, SharedState},
    counts::diversion::{DiversionReason, MovedFrom},
    service::{RequestInfo, Service},
};

impl SharedState {
    /// Returns whether the service's traffic moves only as a whole.
    pub(crate) fn moves_whole(&self) -> bool {
        self.interchangeable.load().moves_whole()
    }

    /// Returns whether the request may leave this backend for another region for `reason`.
    pub(crate) fn may_move(&self, reason: DiversionReason, info: &RequestInfo) -> bool {
        self.may_move_on(self.grounds(reason), info)
    }

    pub(crate) fn may_move_on(&self, grounds: Grounds, info: &RequestInfo) -> bool {
        self.interchangeable.load().allows(grounds, info.is_read())
    }

    pub(super) fn grounds(&self, reason: DiversionReason) -> Grounds {
        use DiversionReason as Reason;
        match reason {
            Reason::Resets if self.avoid.resets_persist() => Grounds::Proof,
            Reason::Slow | Reason::LearnedLimit if self.avoid.loses_writes() => Grounds::Proof,
            // The region is slow or full.
            Reason::Slow
            | Reason::Loaded
            | Reason::LearnedLimit
            | Reason::Throttle
            | Reason::RetryAfter
            | Reason::Decision
            // A few errors do not show that the region is down.
            | Reason::Resets
            | Reason::AfterRefusal
            | Reason::AfterFailure => Grounds::Suspicion,
            // These have passed a breaker's thresholds.
            Reason::BreakerOpen
            | Reason::Ramp
            | Reason::LocalOpen
            | Reason::LocalRamp
            | Reason::FailingUrl
            // An operator has asked for these, by a command, a health check or a limit.
            | Reason::Override
            | Reason::Unhealthy
            | Reason::Limit => Grounds::Proof,
        }
    }
}

impl Admission<'_> {
    /// Returns whether the request may leave the backend `from` on these grounds.
    pub(super) fn may_leave(&self, from: &SharedState, grounds: Grounds) -> bool {
        let is_kept_write =
            || self.regions.len() > 1 && from.interchangeable.load().moves_only_reads();
        from.may_move_on(grounds, self.info)
            || (is_kept_write() && !Exception::WritesStay.decides())
    }
}

impl Shard {
    /// Records a request that ended without a response. Reads that may move are counted separately,
    /// so that their impatient clients do not make the writes leave too.
    pub(crate) fn count_unanswered(&self, info: &RequestInfo, waited: Duration) {
        self.waits.left(waited);
        if info.is_read() && self.shared.interchangeable.load().moves_only_reads() {
            self.waits.read_left();
        }
    }

    /// Returns the grounds for retrying a request in another region after it failed at this backend.
    /// The failure proves nothing by itself, so the grounds are those for moving a new request.
    pub(crate) fn grounds_for_retry(&self, info: &RequestInfo, now: Timestamp) -> Grounds {
        let is_proof = |reason| self.shared.grounds(reason) == Grounds::Proof;
        let is_down = self.shared.stance.load().is_shut()
            || (self.is_avoided(info, now) && self.avoided_for(info, now).any(is_proof));
        if is_down {
            Grounds::Proof
        } else {
            Grounds::Suspicion
        }
    }
}

impl Service {
    /// Returns whether a write would have stayed at the backend that a request has `moved` from.
    #[doc(hidden)]
    pub fn keeps_writes_despite(&self, moved: MovedFrom) -> bool {
        let write = RequestInfo::default();
        let mut regions = self.regions.iter();
        regions.any(|one| one.index == moved.backend && !one.shared.may_move(moved.reason, &write))
    }
}
