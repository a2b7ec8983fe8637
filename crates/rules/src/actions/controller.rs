//! Makes every automatic decision about one backend's breaker.
//!
//! The controller takes observations and the current time. It returns decisions, whether agents
//! should report immediately, and when the next evaluation is due.
//!
//! The controller chooses the [`Input`](crate::breaker::Input)s of a [`Breaker`], and the calling
//! code commits them. Another replica may commit first, so the controller proposes one input at a
//! time and reads the breaker again before proposing the next:
//!
//! ```text
//! let mut look = controller.look(&observations, policy);
//! while let Some(decision) = look.next(&breaker, &surroundings, now) {
//!     if let Some(step) = commit(&mut breaker, decision.input) {
//!         look.applied(&step);
//!     }
//! }
//! let conclusion = look.finish(&breaker, now);
//! ```
//!
//! The control plane, its candidate configuration, an agent's [local breaker](crate::local) and the
//! simulators all use this loop. They differ only in the observations that they supply. A rule
//! whose observations are missing does nothing.

mod evaluation;
mod in_flight;
mod low_traffic;
mod observations;
mod opening;
mod outage;
mod overload_cause;
mod schedule;
mod short_outage;
mod slowdown;
mod stall;
mod trials;

pub(crate) use self::opening::Opening;
pub use self::{
    evaluation::{ATTEMPTS, Conclusion, Decision, Evaluation},
    observations::{CANDIDATES_TOLD, Observations, Surroundings},
    schedule::{CALM, HOT, SPACING},
    slowdown::Avoidance,
    trials::{IDLE_FOR, TrialResult},
};
use crate::{
    breaker::Breaker,
    diagnosis::warmup::Warmup,
    evidence::{Baseline, Evidence},
    policy::BreakerPolicy,
    queue::{Limiter, QueueMonitor, QueueState},
    time::Timestamp,
    verdict::FleetView,
    window::Counts,
};

/// Request outcomes are used to learn a backend's normal failure rate only once they are this many
/// seconds old. The delay keeps the first failures of a fault from being learned as normal.
const LEARN_AFTER_S: u64 = 5;

/// The maximum number of trial request results that are buffered while the store is unreachable.
/// Dropping further results is safe, because a trial without a result simply expires.
const TRIALS_KEPT: usize = 64;

/// The controller's state for one backend between evaluations. The state is not persisted, because
/// a new controller can learn it again.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Controller {
    baseline: Baseline,
    /// The timestamp, in seconds, of the last one-second interval that was examined to learn the
    /// backend's normal failure rate.
    learned_s: u64,
    /// Measures how requests queue at the backend. `None` until the first request.
    queue: Option<Box<QueueMonitor>>,
    limiter: Limiter,
    refusals: overload_cause::OverloadCause,
    in_flight: in_flight::InFlight,
    /// The time at which the current outage began, which is when the breaker first opened,
    /// fleet-wide or at any point of presence. `None` while the breaker is CLOSED everywhere.
    down_since: Option<Timestamp>,
    /// Whether a breaker that opened for slow calls would close again at once, because no faster
    /// region can take the traffic.
    must_stay_if_slow: bool,
    /// The failure rate that opens the breaker while another region can serve.
    configured_failure_rate: f64,
    slowdown: slowdown::Slowdown,
    stall: stall::Stall,
    short_outage: short_outage::ShortOutage,
    pub(super) warmup: Warmup,
    unwanted: low_traffic::LowTraffic,
    /// The results of trial requests that have ended but are not committed yet.
    trials: Vec<TrialResult>,
}

impl Controller {
    /// Returns the backend's normal failure rates, learned from the request outcomes in
    /// [`Observations::own_view`]. The calling code must include these rates in the statistics
    /// (`FleetView`) that it supplies for the backend's next evaluation.
    pub const fn baseline(&self) -> Baseline {
        self.baseline
    }

    /// Returns the state of the backend's queue at the last evaluation.
    pub fn queue(&self) -> QueueState {
        self.queue
            .as_ref()
            .map(|queue| queue.state())
            .unwrap_or_default()
    }

    /// Buffers a trial request's result until the next evaluation applies it to the breaker. The
    /// result has no effect unless the breaker still holds the permission (lease) for that trial.
    pub fn trial_ended(&mut self, result: TrialResult) {
        if self.trials.len() < TRIALS_KEPT {
            self.trials.push(result);
        }
    }

    /// Starts an evaluation of the backend, which decides whether its breaker or throttle should
    /// change. `policy` must be the [active policy](Self::policy_for).
    pub fn evaluate<'a>(
        &'a mut self,
        observed: &'a Observations<'a>,
        policy: &'a BreakerPolicy,
    ) -> Evaluation<'a> {
        Evaluation::new(self, observed, policy)
    }

    /// Updates the backend's normal failure rates from the request outcomes of one second. Does
    /// nothing unless the backend is healthy.
    fn learn(&mut self, own: &FleetView, breaker: &Breaker, evidence: &Evidence, second: u64) {
        if !breaker.is_at_rest() || !evidence.is_clean() {
            return;
        }
        let mut counts = Counts::default();
        for pop in &own.pops {
            let since = |second: u64| pop.total.total_since(Timestamp::from_millis(second * 1000));
            counts += since(second).saturating_sub(since(second + 1));
        }
        self.baseline.learn(counts);
    }

    /// Returns the timestamp, in whole seconds, of the next one-second interval from which to learn
    /// the backend's normal failure rates. Each interval is returned at most once. Intervals that
    /// passed between calls are skipped.
    fn second_to_learn(&mut self, now: Timestamp) -> Option<u64> {
        let second = (now.as_millis() / 1000).saturating_sub(LEARN_AFTER_S);
        let before = std::mem::replace(&mut self.learned_s, second);
        (second == before + 1).then_some(second)
    }
}
