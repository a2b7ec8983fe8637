//! Turns the evidence of one evaluation into its verdict, by applying the breaker's exceptions.

use super::Evaluation;
use crate::{
    breaker::{Breaker, StateName},
    controller::{Opening, Surroundings},
    diagnosis::condition::{Condition, Signs},
    evidence::{Rule, TripReason},
    policy::{BreakerPolicy, Mode},
    rules::{Exception, Mechanism, Overruled},
    step,
    time::Timestamp,
    verdict::{
        Known, PopView, Verdict, judge,
        streak::{Prior, judge_run},
    },
    window::Window,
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
        let sees_fleet = self.observed.throttled.is_some();
        let known = Known {
            open_locally: self.observed.open_locally,
            ..Known::default()
        };
        let (verdict, mut overruled) = judge(self.observed.view, self.policy, since, now, known);
        let prior = Prior {
            demand: self.observed.demand.unwrap_or_default(),
            is_on_probation: breaker.fleet.is_steady() && breaker.fleet.trips() > 0,
            is_hung: self.controller.stall.is_hung(breaker, now),
            is_region_down: &|| around.is_region_down(now),
        };
        let is_undecided = !verdict.fleet && breaker.fleet.state() == StateName::Closed;
        let by_run =
            is_undecided.then(|| judge_run(self.observed.view, self.policy, &prior, since, now));
        let mut verdict = by_run.flatten().unwrap_or(verdict);
        if verdict.fleet {
            overruled = Overruled::default();
        }
        let condition = self.condition(&verdict, (self.policy, breaker), now);
        self.apply_exceptions(&mut verdict, condition, &mut overruled);
        self.move_reads(breaker, known, now);
        if verdict.evidence.rule == TripReason::SlowCallRate
            && condition == Condition::Starting
            && Exception::Starting.is_on()
        {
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
            if policy.is_alone
                && !is_explained
                && view.has_fault_since(now - policy.window)
                && self.controller.is_lenient(view, policy, since, now)
            {
                overruled.by(Exception::NoStandby);
            }
        }
        self.overruled = overruled;
        verdict
    }

    /// Returns the backend's condition at the POPs that `verdict` accuses.
    fn condition(
        &self,
        verdict: &Verdict,
        (policy, breaker): (&BreakerPolicy, &Breaker),
        now: Timestamp,
    ) -> Condition {
        let (view, evidence) = (self.observed.view, &verdict.evidence);
        let symptom = Rule::new(evidence.rule, policy, view.baseline);
        let Some(symptom) = symptom.filter(|_| evidence.overall.bad > 0 || verdict.fleet) else {
            return Condition::Recovered;
        };
        let is_accused =
            |one: &&PopView| verdict.pops.is_empty() || verdict.pops.contains(&one.pop);
        let signs = Signs {
            symptom: &symptom,
            onset: evidence.overall.onset,
            outcomes: &Window::sum(view.pops.iter().filter(is_accused).map(|pop| &pop.total)),
            queue: self.queue(),
            has_fixed_threshold: policy.slow_call_duration.is_some(),
            fails_excess: self.fails_excess(verdict),
            // An outage lowers the normal rate of responses, so that ordinary traffic would look like extra.
            may_be_provoked: evidence.failures.are_mostly_responses()
                && breaker.fleet.trips() == 0
                && policy.failure_rate_threshold > self.controller.configured_failure_rate,
            silent_for: self.controller.stall.silent_for(now),
            is_starting: self.controller.warmup.is_starting(),
            now,
        };
        signs.condition()
    }

    /// Returns whether the errors are the excess of an overload, and too few to open the breaker as
    /// such. A failure rate that the fleet file sets applies to all errors.
    fn fails_excess(&self, verdict: &Verdict) -> bool {
        let are_few = |failures: u64, ended: u64| {
            let sent = ended as f64 + self.queue().waiting;
            (failures as f64) < self.policy.overload_rate_threshold * sent
        };
        // The last second still has the successes from before a sudden failure.
        let since_onset = &verdict.evidence.overall;
        self.errors_are_excess()
            && !self.policy.has_fixed_failure_rate()
            && are_few(verdict.recent.failures, verdict.recent.requests)
            && are_few(since_onset.bad, since_onset.requests)
    }

    /// Removes the breakers from `verdict` that an exception keeps closed.
    fn apply_exceptions(
        &self,
        verdict: &mut Verdict,
        condition: Condition,
        overruled: &mut Overruled,
    ) {
        let (policy, symptom) = (self.policy, verdict.evidence.rule);
        let is_for_all = verdict.fleet && self.observed.throttled.is_some();
        let are_rejections = symptom == TripReason::OverloadRate && policy.overload_throttle;
        let opening = Opening {
            symptom,
            condition,
            has_faster_region: !self.controller.must_stay_if_slow
                || policy.slow_call_duration.is_some(),
            is_alone: policy.is_alone,
            has_failing_callee: self.observed.fails_for_callee,
            has_local_rejections: are_rejections && !is_for_all,
        };
        if (verdict.fleet || !verdict.pops.is_empty()) && opening.is_overruled(overruled) {
            verdict.fleet = false;
            verdict.pops.clear();
        }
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

    /// Decides whether reads go to other regions because their write region is slow.
    fn move_reads(&mut self, breaker: &Breaker, known: Known, now: Timestamp) {
        let may_move = breaker.mode(self.policy) == Mode::Enforce
            && breaker.fleet.state() == StateName::Closed;
        let policy = self.controller.slowdown.policy_of_reads(self.policy);
        let Some(policy) = policy.filter(|_| may_move) else {
            return self.controller.slowdown.end();
        };
        let view = self.observed.view;
        let would_open = view.has_fault_since(now - policy.window) && {
            let (verdict, _) = judge(view, &policy, breaker.evidence_since(), now, known);
            let opening =
                || Opening::for_slowness(self.condition(&verdict, (&policy, breaker), now), true);
            verdict.fleet
                && verdict.evidence.rule == TripReason::SlowCallRate
                && !opening().is_overruled(&mut Overruled::default())
                && Mechanism::MoveReads.decides()
        };
        (self.controller.slowdown).update(would_open, view, &policy, now);
    }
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
