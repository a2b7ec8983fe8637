//! The breaker's state machine. Each input is handled by one pure step, whose result the calling
//! code commits.

mod entering;
mod overrides;
mod reset;
mod throttling;
mod ticks;
mod trials;

use std::time::Duration;

pub(crate) use ticks::{is_maintenance, served_part};

use crate::{
    breaker::{Breaker, BreakerEvent, Input, Step, TrialOutcome},
    policy::BreakerPolicy,
    rules::Mechanism,
    time::Timestamp,
};

/// A backend's `Retry-After` header can keep its breaker open for at most this long.
pub const MAX_RETRY_AFTER: Duration = Duration::from_secs(300);

/// The minimum share of requests that a backend gets while its traffic ramps up after its breaker
/// has closed.
pub const RAMP_FLOOR: f64 = 0.1;

/// The minimum time for which a breaker stays closed before it may open again. Without this delay,
/// a replica that lacks the newest statistics could reopen the breaker based on old failures.
pub const MIN_DWELL: Duration = Duration::from_millis(100);

impl Breaker {
    /// Computes the breaker's next state from one input, without modifying `self`. The calling code
    /// commits or discards the new state, which is in the result's `next` field.
    pub fn step(&self, input: Input<'_>, policy: &BreakerPolicy, now: Timestamp) -> Step {
        let mut stepping = Stepping {
            next: self.clone(),
            policy,
            now,
            changed: false,
            happenings: Vec::new(),
        };
        stepping.expire_override();
        stepping.lose_leases();
        match input {
            Input::Tick {
                verdict,
                retry_after,
                jitter,
                may_open,
                load,
            } => {
                let opening = Opening {
                    retry_after,
                    jitter,
                };
                stepping.tick(verdict, opening, may_open);
                if stepping.has_own_answer(verdict, opening) {
                    stepping.remove_throttle();
                } else {
                    stepping.update_throttle(load);
                }
            }
            Input::Grant { pop, lease } => stepping.grant(pop, lease),
            Input::Trial {
                lease,
                outcome,
                retry_after,
                jitter,
            } => stepping.end_trial(
                lease,
                outcome,
                Opening {
                    retry_after,
                    jitter,
                },
            ),
            Input::SlowTrial { lease, jitter } => stepping.end_trial(
                lease,
                if self.slow {
                    TrialOutcome::Failed
                } else {
                    TrialOutcome::Succeeded
                },
                Opening {
                    retry_after: None,
                    jitter,
                },
            ),
            Input::Unwanted { pop } => stepping.close_unwanted(pop.as_ref()),
            Input::ThrottleSlow { admission, load } => {
                stepping.throttle_for_slowness(admission, load);
            }
            Input::Probe {
                pop,
                succeeded,
                interval,
            } => stepping.probe_as_trial(pop, succeeded, interval),
            Input::Override(over) => stepping.set_override(over),
            Input::Reset => stepping.reset(),
        }
        stepping.finish()
    }
}

/// The values that determine how long a breaker stays open, apart from its policy and trip count:
/// the backend's `Retry-After` and a random jitter.
#[derive(Clone, Copy)]
pub(crate) struct Opening {
    retry_after: Option<Duration>,
    jitter: f64,
}

impl Opening {
    /// Returns the longest time that a breaker can stay open after `trips` consecutive trips,
    /// assuming maximum jitter and no `Retry-After`.
    pub(crate) fn longest(policy: &BreakerPolicy, trips: u32) -> Duration {
        let longest = Self {
            retry_after: None,
            jitter: 1.0,
        };
        longest.duration(policy, trips.saturating_sub(1))
    }

    fn duration(self, policy: &BreakerPolicy, trips_before: u32) -> Duration {
        let doubled = 2_u32.saturating_pow(trips_before);
        let base = policy
            .open_duration
            .saturating_mul(doubled)
            .min(policy.max_open_duration);
        let spread = 0.8 + 0.4 * self.jitter.clamp(0.0, 1.0);
        // If no other region can serve, do not keep the breaker open for the backend's
        // `Retry-After`. That header is only a guess, and following it would keep clients waiting.
        let asked = self
            .retry_after
            .filter(|_| !policy.is_alone && Mechanism::OpenForRetryAfter.decides());
        let asked = asked.unwrap_or_default().min(MAX_RETRY_AFTER);
        base.mul_f64(spread).max(asked)
    }
}

/// The working state while one input is applied to a breaker.
struct Stepping<'a> {
    next: Breaker,
    policy: &'a BreakerPolicy,
    now: Timestamp,
    changed: bool,
    happenings: Vec<BreakerEvent>,
}

impl Stepping<'_> {
    fn finish(mut self) -> Step {
        let wake_at = self.next.wake_at(self.policy, self.now);
        self.next.version.revision += 1;
        Step {
            next: self.changed.then_some(self.next),
            happenings: self.happenings,
            wake_at,
        }
    }

    fn happened(&mut self, happening: BreakerEvent) {
        self.changed = true;
        self.happenings.push(happening);
    }
}
