//! Advances a breaker as time passes and evidence changes: opens it, ends its open periods, and
//! ramps traffic back up after it closes.

use std::time::Duration;

use super::{MIN_DWELL, Opening, RAMP_FLOOR, Stepping, entering::half_open};
use crate::{
    breaker::{BreakerEvent, Circuit, Ramp, StateName},
    evidence::{Baseline, Rule, TripReason},
    health::FAULT_SCORE,
    ids::PopId,
    policy::{BreakerPolicy, Mode},
    rules::{Exception, Mechanism},
    verdict::Verdict,
};

/// The minimum time for which a backend's recovery ramp pauses after failures have cut its admitted
/// share of traffic. The pause ensures that any further cut is based on new request outcomes. It
/// normally lasts a tenth of the ramp's duration.
const MIN_HOLD: Duration = Duration::from_secs(1);

/// The number of steps in which a closed breaker records how long its requests have been
/// succeeding. Once that time equals the last open period, the breaker's trip count is cleared. The
/// number is small because each step is sent to every agent.
const SERVED_PARTS: u32 = 8;

/// The minimum interval between stored updates of how long requests have succeeded since a breaker
/// closed.
const MIN_SERVED_PART: Duration = Duration::from_secs(1);

impl Stepping<'_> {
    pub(super) fn tick(&mut self, verdict: &Verdict, opening: Opening, may_open: bool) {
        let acts = match self.next.mode(self.policy) {
            Mode::Enforce | Mode::Shadow => true,
            Mode::ForcedOpen | Mode::ForcedClosed | Mode::Disabled => false,
        };
        if !acts {
            return;
        }
        let learned = self.policy.slow_call_duration.is_none();
        let shut = self.next.fleet.state() != StateName::Closed;
        if self.next.slow
            && shut
            && self.policy.is_alone
            && learned
            && Exception::SlowIsBetter.decides()
        {
            // If the breaker opened because of slow calls and no other region can serve any more,
            // close it. A slow backend is better than no backend.
            self.close_within(None, Duration::ZERO);
            return;
        }
        if self.has_own_answer(verdict, opening) {
            self.advance(None, verdict, 0.0, opening);
            return;
        }
        if verdict.fleet && self.may_trip(None) {
            self.trip_fleet(verdict, opening, may_open);
        } else {
            self.advance(None, verdict, verdict.evidence.score.nats, opening);
        }
        if self.next.fleet.state() == StateName::Closed {
            self.tick_pops(verdict, opening);
        }
    }

    /// Returns whether the breaker stays closed for a [maintenance page](is_maintenance).
    pub(super) fn has_own_answer(&self, verdict: &Verdict, opening: Opening) -> bool {
        self.next.fleet.state() == StateName::Closed
            && is_maintenance(verdict, self.policy, opening.retry_after)
            && Exception::Maintenance.decides()
    }

    fn tick_pops(&mut self, verdict: &Verdict, opening: Opening) {
        for pop in &verdict.pops {
            if self.may_trip(Some(pop)) {
                let evidence = Some(&verdict.evidence);
                self.reopen(Some(pop), verdict.evidence.rule, evidence, opening);
            }
        }
        let pops: Vec<PopId> = self.next.pops.keys().cloned().collect();
        for pop in pops {
            let nats = verdict
                .evidence
                .pops
                .iter()
                .find(|p| p.pop == pop)
                .map_or(0.0, |p| p.score.nats);
            self.advance(Some(&pop), verdict, nats, opening);
            if self.healthy(&pop) {
                self.next.pops.remove(&pop);
                self.changed = true;
            }
        }
    }

    /// Returns whether the breaker may open now for `pop`, or fleet-wide if `pop` is `None`. After
    /// an earlier trip, the breaker must have been closed long enough for all replicas to be
    /// evaluating new evidence.
    fn may_trip(&self, pop: Option<&PopId>) -> bool {
        match self.next.circuit(pop) {
            None => true,
            Some(Circuit::Closed { since, trips, .. }) => {
                *trips == 0
                    || self.now.since(*since) >= MIN_DWELL
                    || !Exception::JustClosed.decides()
            }
            Some(Circuit::Open { .. } | Circuit::HalfOpen { .. }) => false,
        }
    }

    fn trip_fleet(&mut self, verdict: &Verdict, opening: Opening, may_open: bool) {
        let reason = verdict.evidence.rule;
        if may_open {
            self.reopen(None, reason, Some(&verdict.evidence), opening);
        } else {
            self.happenings.push(BreakerEvent::ShadowTrip {
                pop: None,
                reason,
                evidence: verdict.evidence.clone(),
                limited: true,
            });
        }
    }

    /// Returns whether a POP's own breaker state can be removed because the backend has fully
    /// recovered for that POP. After the POP's breaker closes, the state is kept for the policy's
    /// `window`, so that failures from before the closing do not count as evidence again.
    fn healthy(&self, pop: &PopId) -> bool {
        match self.next.pops.get(pop) {
            Some(Circuit::Closed {
                since, ramp, trips, ..
            }) => ramp.is_none() && *trips == 0 && self.now.since(*since) >= self.policy.window,
            _ => false,
        }
    }

    fn advance(&mut self, pop: Option<&PopId>, verdict: &Verdict, nats: f64, opening: Opening) {
        let now = self.now;
        let shadow = self.next.mode(self.policy) == Mode::Shadow;
        match self.next.circuit(pop) {
            None => {}
            Some(Circuit::Closed { .. }) => {
                self.advance_ramp(pop, verdict, nats);
                self.count_served(pop, verdict);
            }
            Some(Circuit::Open { until, .. }) if now < *until && !self.is_long_open(pop) => {}
            Some(Circuit::HalfOpen { leases, .. }) if !leases.is_empty() => {}
            Some(Circuit::Open { .. } | Circuit::HalfOpen { .. }) if shadow => {
                // In SHADOW mode, requests are forwarded even while the breaker is open. Use their
                // outcomes instead of trial requests to decide whether the breaker closes.
                if bad_lately(verdict, self.policy) {
                    let evidence = &verdict.evidence;
                    self.reopen(pop, evidence.rule, Some(evidence), opening);
                } else {
                    self.close(pop);
                }
            }
            Some(Circuit::Open { .. }) if !Mechanism::Trials.decides() => self.close(pop),
            Some(Circuit::Open { since, trips, .. }) => {
                let half_open = half_open(now, *trips, now.since(*since), Vec::new());
                self.enter(pop, half_open, None, None);
            }
            Some(Circuit::HalfOpen { .. }) => {}
        }
    }

    /// Returns whether trial requests should start before the breaker's open period ends. This
    /// happens if a long period was set while other regions could serve, and no other region can
    /// serve now.
    fn is_long_open(&self, pop: Option<&PopId>) -> bool {
        let circuit = self.next.circuit(pop);
        let tried = circuit.and_then(|circuit| circuit.tried_at(self.policy));
        tried.is_some_and(|at| self.now >= at)
    }

    fn advance_ramp(&mut self, pop: Option<&PopId>, verdict: &Verdict, nats: f64) {
        let now = self.now;
        let hold = (self.policy.ramp_duration / 10).max(MIN_HOLD);
        let bad_recently = Rule::new(verdict.evidence.rule, self.policy, Baseline::default())
            .is_some_and(|rule| rule.bad_of(verdict.recent) > 0);
        // Overload responses must not slow down the recovery ramp, because the throttle already
        // reduces traffic in response to them.
        let throttled =
            self.policy.overload_throttle && verdict.evidence.rule == TripReason::OverloadRate;
        let is_setback = verdict.evidence.may_delay_return(self.policy);
        let cut = bad_recently && !throttled && nats >= FAULT_SCORE && is_setback;
        let duration = self.policy.ramp_duration;
        // Skip the rest of the recovery ramp if no other region can serve any more, because the
        // requests that the ramp holds back would be rejected.
        let is_needed = self.policy.is_alone && self.policy.ramp_duration.is_zero();
        let Some(Circuit::Closed { ramp, .. }) = self.next.circuit_mut(pop) else {
            return;
        };
        let Some(current) = *ramp else { return };
        let admission = current.admission(now);
        if admission >= 1.0 || is_needed {
            *ramp = None;
            self.happened(BreakerEvent::RampFinished { pop: pop.cloned() });
        } else if cut && current.from_at <= now && Mechanism::RampCut.decides() {
            let from = (admission / 2.0).max(RAMP_FLOOR);
            *ramp = Some(Ramp {
                from,
                from_at: now + hold,
                duration: current.duration,
            });
            self.happened(BreakerEvent::RampCut {
                pop: pop.cloned(),
                admission: from,
            });
        } else if duration < current.duration && current.from_at <= now {
            *ramp = Some(Ramp {
                from: admission,
                from_at: now,
                duration,
            });
            self.changed = true;
        }
    }

    /// Tracks how long requests have succeeded since the breaker closed, and clears the trip count
    /// once that time equals the last open period. The time grows in a few large increments, and
    /// only while the backend has traffic and shows no sign of failure.
    fn count_served(&mut self, pop: Option<&PopId>, verdict: &Verdict) {
        let now = self.now;
        let evidence = &verdict.evidence;
        let good = verdict.seen.requests > 0 && (evidence.is_clean() || evidence.blamed.is_some());
        let Some(Circuit::Closed {
            trips,
            last_open,
            served,
            served_at,
            ..
        }) = self.next.circuit_mut(pop)
        else {
            return;
        };
        let part = served_part(*last_open);
        if *trips == 0 || !good || now.since(*served_at) < part {
            return;
        }
        *served += part;
        *served_at = now;
        if *served >= *last_open {
            *trips = 0;
        }
        self.changed = true;
    }
}

/// Returns whether the backend appears to be serving a maintenance page, which keeps its breaker
/// closed. Both of these must hold:
///
/// - The backend rejects every request with a `Retry-After`, or did so until a moment ago.
/// - No other region can serve, even with an operator's approval.
///
/// The maintenance page is then more useful to clients than a rejection by the agent, and is
/// cheap to serve.
pub(crate) fn is_maintenance(
    verdict: &Verdict,
    policy: &BreakerPolicy,
    retry_after: Option<Duration>,
) -> bool {
    let seen = &verdict.evidence;
    let recent = verdict.recent;
    let all = &seen.overall;
    // A backend that keeps serving some requests is overloaded, not in maintenance. For this
    // check, ignore a few successes that may predate the maintenance. Also ignore the last
    // second's successes, because the maintenance may just have ended.
    let taken = recent.requests - recent.overloads.min(recent.requests);
    let steadily_serves = all.requests - all.bad > taken + recent.requests / 10 + 1;
    let refuses = seen.rule == TripReason::OverloadRate
        && all.requests >= u64::from(policy.min_request_volume)
        && all.bad as f64 >= seen.intolerable * all.requests as f64
        && recent.failures == 0
        && !steadily_serves;
    let served = recent.requests > 0 && recent.overloads + recent.failures == 0;
    !policy.has_successor()
        && retry_after.is_some()
        && (seen.rule == TripReason::OverloadRate || !verdict.fleet)
        && (refuses || served)
}

/// Returns the step size in which a closed breaker records how long its requests have been
/// succeeding. Once that time reaches `last_open`, the length of the last open period, the trip
/// count is cleared. The step is a fraction of `last_open`.
pub(crate) fn served_part(last_open: Duration) -> Duration {
    (last_open / SERVED_PARTS).max(MIN_SERVED_PART)
}

/// Returns whether the last second's rate of failed or slow requests is still at or above the
/// threshold for opening the breaker.
fn bad_lately(verdict: &Verdict, policy: &BreakerPolicy) -> bool {
    Rule::new(verdict.evidence.rule, policy, Baseline::default()).is_some_and(|rule| {
        let requests = verdict.recent.requests;
        let bad = rule.bad_of(verdict.recent);
        requests > 0 && bad as f64 >= rule.intolerable * requests as f64
    })
}
