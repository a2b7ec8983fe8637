//! Decides whether opening a breaker would help clients. Strong evidence of failure is not enough:
//! for example, opening is useless if the backend has already recovered or is only overloaded.

use std::time::Duration;

use super::{in_flight::InFlight, stall::NOTICED};
use crate::{
    evidence::{CONVICT_SCORE, Evidence, Rule, TripReason},
    ids::PopId,
    policy::BreakerPolicy,
    queue::QueueState,
    rules::{Exception, Overruled},
    time::Timestamp,
    verdict::{FleetView, PopView, Verdict},
    window::Seen,
};

/// A slowdown shorter than this may be a brief pause, and does not open the breaker.
const PAUSE: Duration = Duration::from_secs(2);

/// A backend counts as recovered if it served at least this many requests in the last second
/// without a failure.
const SERVED_AGAIN: u64 = 3;

/// The context needed to decide whether opening a backend's breaker would help its clients.
pub(super) struct Opening<'a> {
    pub(super) policy: &'a BreakerPolicy,
    pub(super) view: &'a FleetView,
    pub(super) queue: QueueState,
    pub(super) in_flight: &'a InFlight,
    /// Whether the request outcomes being judged come from the whole fleet, as opposed to a single
    /// agent.
    pub(super) sees_fleet: bool,
    /// Whether the backend's errors count as overload responses, because it keeps its throughput.
    pub(super) errors_are_excess: bool,
    /// Whether a breaker that opens for slow calls would stay open.
    pub(super) can_leave_if_slow: bool,
}

impl Opening<'_> {
    /// Filters `verdict`, which says which breakers should open, and keeps only the openings that
    /// would help clients. For example, opening does not help if the backend has already recovered.
    pub(super) fn restrict(
        &self,
        verdict: &mut Verdict,
        overruled: &mut Overruled,
        now: Timestamp,
    ) {
        let mut pops = std::mem::take(&mut verdict.pops);
        let mut helps = |pop: Option<&PopId>| !self.is_overruled(verdict, pop, overruled, now);
        let fleet = verdict.fleet && helps(None);
        pops.retain(|pop| helps(Some(pop)));
        (verdict.fleet, verdict.pops) = (fleet, pops);
    }

    /// Returns whether an exception keeps the breaker of `pop` closed, or the fleet's if `pop` is `None`.
    fn is_overruled(
        &self,
        verdict: &Verdict,
        pop: Option<&PopId>,
        overruled: &mut Overruled,
        now: Timestamp,
    ) -> bool {
        let evidence = &verdict.evidence;
        if evidence.rule == TripReason::SlowCallRate {
            return overruled.by_any(self.if_slow(verdict, pop.is_none(), now));
        }
        let is_counted = |view: &PopView| pop.is_none_or(|pop| view.pop == *pop);
        overruled.by_any([
            (
                Exception::FullQueue,
                evidence.rule == TripReason::OverloadRate && self.throttle_is_enough(),
            ),
            (
                Exception::ExcessErrors,
                evidence.rule == TripReason::FailureRate && self.is_only_overloaded(verdict),
            ),
            (
                Exception::ServesAgain,
                self.sees_fleet && serves_again(verdict),
            ),
        ]) || (self.policy.is_alone && overruled.by_any(self.if_alone(verdict, pop.is_none())))
            || (self.is_old_news(evidence, is_counted) && overruled.by(Exception::OldTimeouts))
    }

    /// Returns whether the failures at the POPs that `is_counted` accepts are only the timeouts of a
    /// fault that is over.
    ///
    /// A timeout says how the backend was when the request was sent. Once the backend serves again,
    /// the evidence must therefore hold with the requests that are becoming overdue now, in place
    /// of those that were overdue already. It does if the backend keeps losing requests.
    fn is_old_news(&self, evidence: &Evidence, is_counted: impl Fn(&PopView) -> bool) -> bool {
        let onset = evidence.overall.onset;
        let rule = Rule::new(evidence.rule, self.policy, self.view.baseline);
        let Some(rule) = rule.filter(|rule| rule.reason != TripReason::SlowCallRate) else {
            return false;
        };
        let mut seen = Seen::default();
        for pop in self.view.pops.iter().filter(|pop| is_counted(pop)) {
            seen += pop.total.seen_since(onset);
        }
        let requests = seen.as_slow().requests;
        let prompt = rule.bad_of(seen.counts).saturating_sub(seen.late);
        let bad = prompt.saturating_add(seen.overdue);
        let holds = rule.nats(requests, bad) >= CONVICT_SCORE
            && bad as f64 >= rule.intolerable * requests as f64;
        seen.late > 0 && self.view.last_served() >= Some(onset - NOTICED) && !holds
    }

    /// Returns the exceptions for slow calls, each with whether it holds for the fleet's breaker
    /// (`is_fleet`) or for that of one POP.
    ///
    /// Opening does not help in a traffic spike, which would overload the next region too, or in a
    /// brief pause, which ends by itself. Throttling handles spikes and pauses better, because it
    /// moves only the requests that would have to wait. Nor does opening help if no faster region
    /// can take the traffic.
    ///
    /// A single POP's breaker opens only if `slow_call_duration` is configured. Without that
    /// setting, the POP's agents avoid the slow region on their own.
    fn if_slow(&self, verdict: &Verdict, is_fleet: bool, now: Timestamp) -> [(Exception, bool); 6] {
        let is_learned = self.policy.slow_call_duration.is_none();
        let Verdict {
            evidence, recent, ..
        } = verdict;
        let served = self.view.last_served();
        // A slowdown lasts until its last slow call, or for as long as nothing is served after that.
        let last_slow = self.view.last_slow().filter(|at| served >= Some(*at));
        let lasted = last_slow.unwrap_or(now).since(evidence.overall.onset);
        let is_ending = recent.requests.saturating_sub(recent.slow) >= SERVED_AGAIN
            && (recent.slow as f64) < evidence.intolerable * recent.requests as f64;
        // Responses stay slow after a pause, until the backend has worked off its backlog.
        let catches_up = self.queue.served > 1.2 * self.queue.wanted;
        let may_be_pause = is_learned && is_fleet;
        // Attribute the slowness to a traffic spike only if the backend still responds. A spike
        // delays responses but does not stop them.
        let is_answering = served >= Some(evidence.overall.onset);
        let is_crowded =
            is_answering && (self.queue.is_crowded || (is_learned && self.queue.is_slow_by_demand));
        [
            (
                Exception::NoFasterRegion,
                is_learned && !self.can_leave_if_slow,
            ),
            (Exception::Spike, is_crowded),
            (Exception::Pause, may_be_pause && lasted < PAUSE),
            (Exception::QuickAgain, may_be_pause && is_ending),
            (Exception::CatchingUp, may_be_pause && catches_up),
            (Exception::SlowAtOnePop, is_learned && !is_fleet),
        ]
    }

    /// Returns the exceptions that apply while no other region can serve, like [`Self::if_slow`]. An open
    /// breaker then rejects clients, so the backend must be down right now.
    fn if_alone(&self, verdict: &Verdict, is_fleet: bool) -> [(Exception, bool); 5] {
        let evidence = &verdict.evidence;
        let are_rejections =
            evidence.rule == TripReason::OverloadRate && self.policy.overload_throttle;
        [
            (Exception::AcceptsRequests, self.takes_requests(evidence)),
            (Exception::Resuming, self.is_undecided(verdict)),
            (
                Exception::Bursts,
                !are_rejections && is_fleet && fails_in_part(verdict),
            ),
            // If several POPs get errors, one of them will have many consecutive failures by chance.
            (
                Exception::OtherPopsFail,
                !are_rejections && !is_fleet && !evidence.is_calm_without_worst_witness(),
            ),
            // Rejections may be aimed at one heavy client. Opening the breaker at that client's agent or
            // POP would also reject the other clients there.
            (
                Exception::LocalRejections,
                are_rejections && !(is_fleet && self.sees_fleet),
            ),
        ]
    }

    /// Returns whether to throttle the backend instead of opening its breaker. Throttling is
    /// preferred when the backend rejects requests because its queue is full. However, the result
    /// is always false if another region can serve and the operator has configured a non-default
    /// `overload_rate_threshold`.
    fn throttle_is_enough(&self) -> bool {
        let policy = self.policy;
        let default = BreakerPolicy::default().overload_rate_threshold;
        let is_overloaded = match (policy.is_alone, policy.overload_rate_threshold == default) {
            // Treat the backend as overloaded even if its queue was only recently full. It may
            // still be working on requests whose clients have disconnected, and agents no longer
            // see those requests.
            (true, true) => self.queue.was_full,
            (true, false) | (false, true) => self.is_busy(),
            (false, false) => false,
        };
        policy.overload_throttle && is_overloaded
    }

    /// Returns whether the errors are the excess of an overload, and too few to open the breaker as
    /// such. A failure rate that the fleet file sets applies to all errors.
    fn is_only_overloaded(&self, verdict: &Verdict) -> bool {
        let are_few = |failures: u64, ended: u64| {
            let sent = ended as f64 + self.queue.waiting;
            (failures as f64) < self.policy.overload_rate_threshold * sent
        };
        // The last second still has the successes from before a sudden failure.
        let since_onset = &verdict.evidence.overall;
        self.errors_are_excess
            && !self.policy.has_fixed_failure_rate()
            && are_few(verdict.recent.failures, verdict.recent.requests)
            && are_few(since_onset.bad, since_onset.requests)
    }

    /// Returns whether the backend accepts enough requests for its breaker to stay closed. Pending
    /// and abandoned requests count as accepted. Counting only completed requests would overstate
    /// the failure rate, because errors return immediately while successes take longer.
    fn takes_requests(&self, evidence: &Evidence) -> bool {
        let score = &evidence.overall;
        let grown = self.in_flight.grown_since(score.onset).max(0);
        let unanswered = grown as f64 + evidence.failures.abandoned as f64;
        let sent = score.requests as f64 + unanswered;
        self.queue.outlasts_failures.is_some()
            && unanswered > 0.0
            && (score.bad as f64) < evidence.intolerable * sent
    }

    fn is_busy(&self) -> bool {
        self.queue.is_full && self.queue.waiting > 0.0
    }

    /// Returns whether to wait for pending requests before opening the breaker. A backend that
    /// resumes after a stall returns its errors before its successes, so it briefly looks dead.
    ///
    /// The backend is assumed to be resuming if all of these hold:
    ///
    /// - Its queue is full, and pending requests outnumber the failures.
    /// - Most failures are from the last second.
    /// - At most half of the failures are timeouts or connection errors.
    fn is_undecided(&self, verdict: &Verdict) -> bool {
        let bad = verdict.evidence.overall.bad as f64;
        let kinds = &verdict.evidence.failures;
        // Check that the backend is responding, meaning that error responses are at least as common
        // as timeouts and connection errors. This always passes for an agent's local breaker, where
        // all of these counts are 0.
        let goes_on = kinds.http_5xx + kinds.grpc + kinds.reset >= kinds.timeout + kinds.connect;
        goes_on
            && self.is_busy()
            && self.queue.waiting > bad
            && 2.0 * verdict.recent.failures as f64 > bad
    }
}

/// Returns whether the backend fails in intermittent bursts instead of continuously. The failures
/// count as intermittent if most of those in the last second happened before the current run of
/// failures began.
const fn fails_in_part(verdict: &Verdict) -> bool {
    verdict.recent.failures > verdict.evidence.overall.bad.saturating_mul(2)
}

/// Returns whether the backend has already recovered, so that its earlier failures should not open
/// the breaker. Old failures can cross the threshold after a recovery, because the threshold drops
/// as soon as another region is able to serve.
fn serves_again(verdict: &Verdict) -> bool {
    let recent = verdict.recent;
    recent.requests >= SERVED_AGAIN && recent.failures + recent.overloads == 0
}
