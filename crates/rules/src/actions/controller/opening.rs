//! The table of the exceptions that keep a breaker closed although its evidence is strong enough.
//!
//! The evidence has already passed the tests of [where the fault lies](crate::diagnosis::locate). The
//! rows here ask whether opening would help clients, given the backend's [`Condition`].

use crate::{
    diagnosis::condition::Condition,
    evidence::TripReason,
    rules::{Exception, Overruled},
};

/// A breaker that the evidence would open.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Opening {
    pub(crate) symptom: TripReason,
    pub(crate) condition: Condition,
    /// Whether another region would serve the traffic faster than this slow one.
    pub(crate) has_faster_region: bool,
    /// Whether no other region can serve, so that opening would reject clients.
    pub(crate) is_alone: bool,
    /// Whether the errors come from a service that the backend calls.
    pub(crate) has_failing_callee: bool,
    /// Whether only one POP's or agent's rejections are judged.
    pub(crate) has_local_rejections: bool,
}

impl Opening {
    /// Describes slow calls that would make an agent avoid a region, or eject an endpoint.
    pub(crate) const fn for_slowness(condition: Condition, has_faster_region: bool) -> Self {
        Self {
            symptom: TripReason::SlowCallRate,
            condition,
            has_faster_region,
            is_alone: false,
            has_failing_callee: false,
            has_local_rejections: false,
        }
    }

    /// Returns whether an exception keeps the traffic where it is, and notes which one.
    pub(crate) fn is_overruled(self, overruled: &mut Overruled) -> bool {
        let (slow, alone) = (self.symptom == TripReason::SlowCallRate, self.is_alone);
        let is = |condition| self.condition == condition;
        overruled.by_any([
            (Exception::NoFasterRegion, slow && !self.has_faster_region),
            (Exception::QuickAgain, slow && is(Condition::Recovered)),
            (Exception::Pause, slow && is(Condition::Paused)),
            (Exception::Spike, slow && is(Condition::Overloaded)),
            (Exception::Starting, slow && is(Condition::Starting)),
            (Exception::OldTimeouts, !slow && is(Condition::Recovered)),
            (Exception::ExcessErrors, !slow && is(Condition::Overloaded)),
            (Exception::StillServes, alone && is(Condition::Flaky)),
            (Exception::FailingCallee, alone && self.has_failing_callee),
            (
                Exception::LocalRejections,
                alone && self.has_local_rejections,
            ),
        ])
    }
}
