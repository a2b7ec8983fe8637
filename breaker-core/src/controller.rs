//! Decides about one backend: observations and time in; decisions, a wish for reports and the time of
//! the next look out.
//!
//! The controller chooses the [`Input`](crate::breaker::Input)s of a [`Breaker`], and its driver
//! commits them. Another replica may commit first, so the controller proposes one input at a time and
//! sees the breaker again before the next:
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
//! simulators all drive it so. They differ only in what they observe: a rule whose observations are
//! missing does nothing.

mod in_flight;
mod look;
mod observations;
mod opening;
mod outage;
mod refusals;
mod schedule;
mod trials;
mod unwanted;

pub use self::{
    look::{ATTEMPTS, Conclusion, Decision, Look},
    observations::{CANDIDATES_TOLD, Observations, Surroundings},
    schedule::{CALM, HOT, SPACING},
    trials::{IDLE_FOR, TrialResult},
};
use crate::{
    breaker::Breaker,
    evidence::{Baseline, Evidence},
    policy::BreakerPolicy,
    queue::{Limiter, QueueMonitor, QueueState},
    time::Timestamp,
    vantage::FleetView,
    window::Counts,
};

/// Age at which seconds are learned, so that failures not yet proven do not become normal.
const LEARN_AFTER_S: u64 = 5;

/// Trial results kept while the store is away; a lost one only lets its lease run out.
const TRIALS_KEPT: usize = 64;

/// What is remembered of one backend between two looks. None of it is stored: a new controller
/// learns it again.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Controller {
    baseline: Baseline,
    /// The last second that the baseline learned from.
    learned_s: u64,
    /// Made with the first request.
    queue: Option<Box<QueueMonitor>>,
    limiter: Limiter,
    refusals: refusals::Refusals,
    in_flight: in_flight::InFlight,
    /// When the first circuit that is not CLOSED opened.
    down_since: Option<Timestamp>,
    unwanted: unwanted::Unwanted,
    /// Trials that have ended and are not committed yet.
    trials: Vec<TrialResult>,
}

impl Controller {
    /// Failure rates of calm times, learned from [`Observations::own_view`]. The driver puts them
    /// into its next view.
    pub const fn baseline(&self) -> Baseline {
        self.baseline
    }

    /// The backend's queue as of the last look.
    pub fn queue(&self) -> QueueState {
        self.queue
            .as_ref()
            .map(|queue| queue.state())
            .unwrap_or_default()
    }

    /// Keeps a trial's result for the next look. One without a lease has no effect.
    pub fn trial_ended(&mut self, result: TrialResult) {
        if self.trials.len() < TRIALS_KEPT {
            self.trials.push(result);
        }
    }

    /// Begins a look at the backend. `policy` is the one [in force](Self::policy).
    pub fn look<'a>(
        &'a mut self,
        observed: &'a Observations<'a>,
        policy: &'a BreakerPolicy,
    ) -> Look<'a> {
        Look::new(self, observed, policy)
    }

    /// Learns from one more second, if the backend is healthy.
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

    /// The second to learn from now: each one once, and after a gap only from here on.
    fn second_to_learn(&mut self, now: Timestamp) -> Option<u64> {
        let second = (now.as_millis() / 1000).saturating_sub(LEARN_AFTER_S);
        let before = std::mem::replace(&mut self.learned_s, second);
        (second == before + 1).then_some(second)
    }
}
