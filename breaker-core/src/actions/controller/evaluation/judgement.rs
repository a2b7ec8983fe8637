//! Turns the evidence of one evaluation into its verdict, by applying the breaker's exceptions.

use super::Evaluation;
use crate::{
    breaker::{Breaker, StateName},
    controller::{
        Surroundings,
        opening::Opening,
        slowdown::{self, Slowdown},
    },
    evidence::TripReason,
    moves::Interchangeable,
    policy::Mode,
    rules::{Exception, Mechanism, Overruled},
    step,
    time::Timestamp,
    verdict::{
        Known, Verdict, judge_with,
        streak::{Prior, judge_run},
    },
};

impl Evaluation<'_> {
    /// Decides which breakers should open, and remembers the exception that keeps the fleet's closed.
    pub(super) fn judge(
        &mut self,
        breaker: &Breaker,
        around: &impl Surroundings,
        now: Timestamp,
    ) -> Verdict {
        let since = breaker.evidence_since();
        let sees_fleet = self.observed.metered.is_some();
        let opening = Opening {
            policy: self.policy,
            view: self.observed.view,
            queue: self.queue(),
            in_flight: &self.controller.in_flight,
            sees_fleet,
            errors_are_excess: self.errors_are_excess(),
            can_leave_if_slow: !self.controller.must_stay_if_slow,
        };
        let known = Known {
            open_locally: self.observed.open_locally,
            ..Known::default()
        };
        let (verdict, mut overruled) =
            judge_with(self.observed.view, self.policy, since, now, known);
        let prior = Prior {
            demand: self.observed.demand.unwrap_or_default(),
            is_on_probation: breaker.fleet.is_steady() && breaker.fleet.trips() > 0,
            is_region_down: &|| around.is_region_down(now),
        };
        let is_undecided = !verdict.fleet && breaker.fleet.state() == StateName::Closed;
        let by_run =
            is_undecided.then(|| judge_run(self.observed.view, self.policy, &prior, since, now));
        let mut verdict = by_run.flatten().unwrap_or(verdict);
        if verdict.fleet {
            overruled = Overruled::default();
        }
        opening.restrict(&mut verdict, &mut overruled, now);
        // Another region may reach a working callee, so the breaker still opens if there is one.
        if self.observed.fails_for_callee
            && self.policy.is_alone
            && opens(&verdict)
            && overruled.by(Exception::FailingCallee)
        {
            verdict.fleet = false;
            verdict.pops.clear();
        }
        self.move_reads(&verdict, breaker, now);
        let silent_for = self.controller.stall.silent_for(now);
        if verdict.evidence.rule == TripReason::SlowCallRate
            && self.controller.keeps_writes()
            && slowdown::serves(&self.queue(), silent_for)
            && Exception::KeepsWrites.is_on()
        {
            if opens(&verdict) {
                overruled.by(Exception::KeepsWrites);
            }
            // These calls must neither open the breaker nor cut its ramp.
            verdict.fleet = false;
            verdict.pops.clear();
            verdict.recent.slow = 0;
        }
        if breaker.fleet.state() == StateName::Closed {
            ask_mechanisms(&mut verdict, sees_fleet);
            let (view, policy) = (self.observed.view, self.policy);
            let is_explained =
                verdict.fleet || verdict.evidence.blamed.is_some() || overruled.first.is_some();
            if policy.is_alone && !is_explained && view.has_fault_since(now - policy.window) {
                overruled.by_any(self.controller.lenience(view, policy, since, now));
            }
        }
        self.overruled = overruled;
        verdict
    }

    /// Returns the exception that has kept the fleet-wide breaker closed in this evaluation.
    pub(super) fn kept_closed_by(&self, verdict: &Verdict, breaker: &Breaker) -> Option<Exception> {
        if breaker.fleet.state() != StateName::Closed {
            return None;
        }
        let retry_after = self.observed.believed_retry_after();
        if verdict.evidence.overall.failing
            && step::is_maintenance(verdict, self.policy, retry_after)
        {
            return Some(Exception::Maintenance);
        }
        let has_just_closed = verdict.fleet && breaker.fleet.trips() > 0;
        self.overruled
            .first
            .or(has_just_closed.then_some(Exception::JustClosed))
    }

    /// Decides whether reads go to other regions because the backend is slow.
    fn move_reads(&mut self, verdict: &Verdict, breaker: &Breaker, now: Timestamp) {
        let loses_writes = self.queue().loses_writes();
        let (controller, policy) = (&mut *self.controller, self.policy);
        let may_move = controller
            .interchangeable
            .is_some_and(Interchangeable::moves_only_reads)
            && breaker.mode(policy) == Mode::Enforce
            && breaker.fleet.state() == StateName::Closed;
        if may_move && (!controller.must_stay_if_slow || policy.slow_call_duration.is_some()) {
            let would_open = verdict.fleet
                && verdict.evidence.rule == TripReason::SlowCallRate
                && Mechanism::MoveReads.decides();
            let view = self.observed.view;
            controller.slowdown.update(would_open, view, policy, now);
        } else {
            controller.slowdown = Slowdown::default();
        }
        controller.slowdown.with_writes =
            may_move && controller.has_standby && loses_writes && Mechanism::MoveWrites.decides();
    }
}

/// Returns whether `verdict` opens the breaker for the fleet or for any POP.
const fn opens(verdict: &Verdict) -> bool {
    verdict.fleet || !verdict.pops.is_empty()
}

/// Asks the mechanisms by which `verdict` opens breakers. The verdict is an agent's own unless it
/// `sees_fleet`.
fn ask_mechanisms(verdict: &mut Verdict, sees_fleet: bool) {
    let is_slow = verdict.evidence.rule == TripReason::SlowCallRate;
    let decides =
        |mechanism: Mechanism| mechanism.decides() && (!is_slow || Mechanism::SlowCalls.decides());
    let whole = if sees_fleet {
        Mechanism::FleetBreaker
    } else {
        Mechanism::LocalBreaker
    };
    verdict.fleet = verdict.fleet && decides(whole);
    verdict.pops.retain(|_| decides(Mechanism::PopBreaker));
}
