//! Finds out whether a backend fails requests because it gets too many at once.
//!
//! When most requests time out inside a backend, the latency of the others says little, because they
//! may be cache hits. A dependency that hangs looks the same. The limit therefore falls to the backend's
//! normal load for one round of requests. It stays if those requests succeed, and rises again if not.

use super::{LimitAlgorithm, NEAR, adjustments::Adjustment};
use crate::{
    backpressure::{
        Demand, GROWTH, LimitInputs, NO_QUEUE_IN_FLIGHT, Phase, STEP_MS, Step,
        cohorts::NOISE,
        throughput::{LOSING, RECENT, has_collapsed},
    },
    rules::Mechanism,
};

/// Failures that take more seconds than this start no test. A test lasts twice as long as a failure
/// takes, and requests should be able to wait for its end in the agents' queues.
const LONGEST: f64 = 4.5;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SlowFailures {
    /// Fading counts of the requests that were sent in the step `from` or later.
    ended: f64,
    lost: f64,
    lost_speed: f64,
    from: u64,
    cause: Cause,
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum Cause {
    #[default]
    Unknown,
    /// The limit is low until the time `until`, because `in_flight` requests mostly failed.
    Testing { until: f64, in_flight: f64 },
    /// A lower limit ended the failures. The model may not raise the limit above `ceiling`, which grows slowly.
    Load { ceiling: f64 },
    /// The failures continued under a lower limit.
    Other,
}

impl SlowFailures {
    pub(super) fn record(&mut self, at: u64, step: &Step) {
        if at >= self.from {
            let kept = (-(step.answered + step.lost) / RECENT).exp();
            self.ended = self.ended * kept + step.answered + step.lost;
            self.lost = self.lost * kept + step.lost;
            self.lost_speed = self.lost_speed * kept + step.lost_speed;
        }
    }

    pub(super) const fn is_testing(&self) -> bool {
        matches!(self.cause, Cause::Testing { .. })
    }

    pub(super) const fn ceiling(&self) -> f64 {
        match self.cause {
            Cause::Load { ceiling } => ceiling,
            _ => f64::INFINITY,
        }
    }
}

impl LimitAlgorithm {
    /// Starts or ends the test, after `passed` seconds.
    pub(super) fn follow_failures(&mut self, passed: f64, all: &Demand, terms: &LimitInputs) {
        let (ended, lost) = (self.failures.ended, self.failures.lost);
        let cause = self.failures.cause;
        let fail_after = lost / self.failures.lost_speed - NOISE;
        let mut normal = 2.0 * self.baseline.in_flight() + NO_QUEUE_IN_FLIGHT;
        normal += terms.idle_slots(normal);
        // Requests that their clients abandon are not failures of the backend.
        let clients_leave_after = NEAR * terms.patience.unwrap_or(f64::INFINITY);
        let has_failed = lost > ended.max(RECENT) / 2.0
            && fail_after < LONGEST.min(clients_leave_after)
            && all.in_flight > 2.0 * normal
            && self.baseline.is_known()
            && has_collapsed(self.throughput.responses(all), all.rate());
        self.failures.cause = match cause {
            _ if terms.leader.is_some() => Cause::Unknown,
            Cause::Testing { until, .. } if self.at < until => cause,
            Cause::Testing { in_flight, .. } if lost < ended / 4.0 => {
                // The backend may have slowed down too. Capacity tests then raise the limit.
                self.backend.base = self.last.latency;
                self.backend.workers = self.concurrency;
                let ceiling = in_flight / 2.0;
                Cause::Load { ceiling }
            }
            Cause::Testing { in_flight, .. } => {
                self.throughput.rule_out_queue();
                self.phase = Phase::Precaution;
                self.set_limit(Adjustment::To(2.0 * in_flight), all, terms);
                Cause::Other
            }
            Cause::Other if lost >= LOSING * ended => cause,
            _ if has_failed && Mechanism::SlowFailures.decides() => {
                self.failures = SlowFailures::default();
                self.failures.from = ((self.at + NOISE) * 1e3) as u64 / STEP_MS;
                self.restart(Phase::Limiting, self.baseline.latency());
                self.set_limit(Adjustment::To(normal), all, terms);
                Cause::Testing {
                    until: self.at + 2.0 * fail_after + 1.0,
                    in_flight: all.in_flight,
                }
            }
            Cause::Load { ceiling } if self.phase != Phase::Off => Cause::Load {
                ceiling: ceiling * (1.0 + GROWTH * passed),
            },
            _ => Cause::Unknown,
        };
        if self.failures.is_testing() {
            (self.needed_at, self.queued_at) = (self.at, self.at);
        }
    }
}
