//! Says how strong each reason to move a request is, and applies [`breaker_core::moves`] to it.
//! Every move that the failover plan does not prescribe passes [`SharedState::may_move`].

use breaker_core::moves::Grounds;

use crate::admit::{
    backend::SharedState, counts::diversion::DiversionReason, service::RequestInfo,
};

impl SharedState {
    /// Returns whether the service's traffic moves only as a whole.
    pub(crate) fn moves_whole(&self) -> bool {
        self.interchangeable.load().moves_whole()
    }

    /// Returns whether the request may leave this backend for another region for `reason`.
    pub(crate) fn may_move(&self, reason: DiversionReason, info: &RequestInfo) -> bool {
        self.interchangeable
            .load()
            .allows(self.grounds(reason), info.idempotent)
    }

    fn grounds(&self, reason: DiversionReason) -> Grounds {
        use DiversionReason as Reason;
        match reason {
            Reason::LearnedLimit if self.queue.is_overloaded() => Grounds::Proof,
            Reason::Resets if self.avoid.resets_persist() => Grounds::Proof,
            Reason::LearnedLimit
            | Reason::Slow
            | Reason::RetryAfter
            | Reason::Resets
            | Reason::Loaded => Grounds::Suspicion,
            // These have passed a breaker's thresholds.
            Reason::BreakerOpen
            | Reason::Ramp
            | Reason::Throttle
            | Reason::Decision
            | Reason::LocalOpen
            | Reason::LocalRamp
            | Reason::FailingUrl
            // An operator has asked for these, by a command, a health check or a limit.
            | Reason::Override
            | Reason::Unhealthy
            | Reason::Limit
            // A request is retried only if it may be repeated or never reached its region.
            | Reason::AfterRefusal
            | Reason::AfterFailure => Grounds::Proof,
        }
    }
}
