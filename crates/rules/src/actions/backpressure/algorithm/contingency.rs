//! The rule of [`Phase::Contingency`], for a backend that is overrun while agents have no control plane.
//!
//! The model cannot learn such a backend's capacity, because other agents cause most of the latency
//! that one agent measures. A replica that first sees the backend during the overload cannot learn it
//! either. This rule needs no estimate of the capacity: it multiplies a request rate by a time. The
//! agents' rates add up to the fleet's, and so do their limits.

use super::{LimitAlgorithm, adjustments::Adjustment};
use crate::{
    backpressure::{Demand, LimitInputs, Phase},
    rules::Mechanism,
};

/// The shortest queueing delay that the limit aims for, in seconds.
const QUEUEING_DELAY: f64 = 0.4;

/// The phase ends after the backend has had no queue for this many seconds.
const ENDS_AFTER: f64 = 10.0;

impl LimitAlgorithm {
    /// Returns whether the backend responds slowly under a contingency limit, so that it is full rather
    /// than dead.
    pub fn is_overrun(&self) -> bool {
        self.phase == Phase::Contingency
            && (1.5 * self.backend.base..f64::INFINITY).contains(&self.last.served_in)
    }

    /// Enters or leaves [`Phase::Contingency`], and sets the limit during that phase.
    pub(super) fn follow_contingency(&mut self, latency: f64, all: &Demand, terms: &LimitInputs) {
        let target =
            |base: f64| (1.5 * base + QUEUEING_DELAY).max(terms.patience.unwrap_or(0.0) / 4.0);
        let exceeds = |allowed: f64| all.in_flight > 0.0 && latency > allowed;
        if self.phase != Phase::Contingency {
            let Some(base) = terms
                .contingency_base
                .filter(|base| exceeds(target(*base)) && Mechanism::ContingencyLimit.decides())
            else {
                return;
            };
            self.restart(Phase::Contingency, base);
            self.overload.presume();
        }
        let base = self.backend.base;
        if exceeds(base.midpoint(target(base))) {
            self.queued_at = self.at;
        } else if self.at - self.queued_at >= ENDS_AFTER {
            self.phase = Phase::Off;
        }
        // The first term holds the latency at the target, by Little's law. The second is what the
        // demand needs at a healthy backend, and keeps other agents from crowding this one out.
        let limit = (self.throughput.responses(all) * target(base)).max(all.rate() * base);
        self.set_limit(Adjustment::To(limit), all, terms);
    }
}
