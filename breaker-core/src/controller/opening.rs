//! Whether opening a backend helps its callers. Evidence that convicts it does not say so yet.

use std::time::Duration;

use super::in_flight::InFlight;
use crate::{
    evidence::{Evidence, TripReason},
    policy::BreakerPolicy,
    queue::QueueState,
    time::Timestamp,
    vantage::{FleetView, Verdict},
};

/// Calls that are slower than usual for less time may be a pause.
const PAUSE: Duration = Duration::from_millis(1500);

/// So many requests without a failure in the last second show that a backend serves again.
const SERVED_AGAIN: u64 = 3;

/// What is known of a backend beside its outcomes.
pub(super) struct Opening<'a> {
    pub(super) policy: &'a BreakerPolicy,
    pub(super) view: &'a FleetView,
    pub(super) queue: QueueState,
    pub(super) in_flight: &'a InFlight,
    /// The outcomes are the fleet's, not one agent's.
    pub(super) sees_fleet: bool,
}

impl Opening<'_> {
    /// The verdict without the openings that would help nobody.
    pub(super) fn restrict(&self, mut verdict: Verdict, now: Timestamp) -> Verdict {
        let (for_fleet, for_pops) = match verdict.evidence.rule {
            TripReason::SlowCallRate => self.if_slow(&verdict.evidence, now),
            TripReason::OverloadRate if self.throttle_is_enough() => (false, false),
            _ if self.sees_fleet && serves_again(&verdict) => (false, false),
            _ if self.policy.is_alone => self.if_alone(&verdict),
            _ => (true, true),
        };
        verdict.fleet &= for_fleet;
        verdict.pops.retain(|_| for_pops);
        verdict
    }

    /// Whether a slow backend may open for the fleet, and for POPs. A crowd would follow to the next
    /// region, and a pause ends by itself: the throttle moves only what would wait meanwhile. The agents
    /// of one POP leave a region that is slower than usual by themselves.
    fn if_slow(&self, evidence: &Evidence, now: Timestamp) -> (bool, bool) {
        let is_learned = self.policy.slow_call_duration.is_none();
        let may_be_pause = is_learned && now.since(evidence.overall.onset) < PAUSE;
        // A crowd delays answers; it does not stop them.
        let is_answering = self
            .view
            .pops
            .iter()
            .any(|pop| pop.total.total_since(evidence.overall.onset).requests > 0);
        let is_crowded =
            is_answering && (self.queue.is_crowded || (is_learned && self.queue.is_slow_by_demand));
        (!is_crowded && !may_be_pause, !is_crowded && !is_learned)
    }

    /// The same for a failing backend whose callers have nowhere else to go: it must be down now.
    fn if_alone(&self, verdict: &Verdict) -> (bool, bool) {
        let evidence = &verdict.evidence;
        let is_down = !self.takes_requests(evidence) && !self.is_undecided(verdict);
        if evidence.rule != TripReason::OverloadRate || !self.policy.overload_throttle {
            // Of several POPs that get errors, one has a long run of them by chance.
            let is_path = evidence.is_calm_without_worst_witness();
            return (is_down && !fails_in_part(verdict), is_down && is_path);
        }
        // Opening for a part of the fleet, such as the gateway of one heavy caller, would refuse its
        // other callers and move nobody.
        (is_down && self.sees_fleet, false)
    }

    /// Whether it refuses requests because its queue is full. A file's threshold still moves its
    /// callers to another region.
    fn throttle_is_enough(&self) -> bool {
        let policy = self.policy;
        let default = BreakerPolicy::default().overload_rate_threshold;
        let is_overloaded = match (policy.is_alone, policy.overload_rate_threshold == default) {
            // Its queue may still be full of requests whose callers have left.
            (true, true) => self.queue.was_full,
            (true, false) | (false, true) => self.is_busy(),
            (false, false) => false,
        };
        policy.overload_throttle && is_overloaded
    }

    /// Whether failures reach their threshold only among the requests that got a response, as errors come
    /// at once and answers late, or after their callers have left.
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

    /// Whether most failures are errors of the last second, and more requests still wait. When a
    /// backend goes on after a stall, errors are known before answers. Time-outs show that it has not.
    fn is_undecided(&self, verdict: &Verdict) -> bool {
        let bad = verdict.evidence.overall.bad as f64;
        let kinds = &verdict.evidence.failures;
        // A local breaker knows no kinds.
        let goes_on = kinds.http_5xx + kinds.grpc + kinds.reset >= kinds.timeout + kinds.connect;
        goes_on
            && self.is_busy()
            && self.queue.waiting > bad
            && 2.0 * verdict.recent.failures as f64 > bad
    }
}

/// Whether most failures of the last second came before the onset, so that the evidence is only one of
/// several runs of failures.
const fn fails_in_part(verdict: &Verdict) -> bool {
    verdict.recent.failures > verdict.evidence.overall.bad.saturating_mul(2)
}

/// Evidence may convict late, as when another region recovers from the same outage and the thresholds fall.
fn serves_again(verdict: &Verdict) -> bool {
    let recent = verdict.recent;
    recent.requests >= SERVED_AGAIN && recent.failures + recent.overloads == 0
}
