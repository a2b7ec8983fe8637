//! Tells a lasting overload, in which waiting is of no use, from a burst or a stall.

use super::{Demand, NO_QUEUE_IN_FLIGHT, blend};

/// An overload lasts once a backlog has stood for so many seconds beyond the usual latency, at twice the capacity or
/// more. A milder one takes up to twice as long. It ends after that time without a backlog.
const LASTS_AFTER: f64 = 4.0;

/// A backlog of more requests at each agent takes much memory, and stands for as little as a second.
const LARGE: f64 = 250.0;

/// A backlog shrinks, and a priority is sure to be served, below this share of the capacity.
const FITS: f64 = 0.9;

/// A backlog also stands while this share of the demand is refused or given up in it.
const SOME: f64 = 0.03;

/// Rates are those of so many answers.
const ANSWERS: f64 = 20.0;

/// The served share changes in steps of this size, as each one is a decision for the fleet.
const SHARE_STEP: f64 = 0.1;

#[derive(Debug, Clone, Default)]
pub(super) struct Overload {
    /// Seconds for which the backlog has stood.
    stood: f64,
    pub(super) is_lasting: bool,
    /// With steadier rates while it lasts.
    pub(super) demand: Demand,
    /// The share of the demand that is not served.
    pub(super) unserved: f64,
}

impl Overload {
    /// `is_busy`: the backend answers, and has a queue. `usual` is its latency of calm times.
    pub(super) fn follow(&mut self, now: &Demand, is_busy: bool, usual: f64, passed: f64) {
        let loses = |share: f64| now.unserved > share * now.rate();
        let has_backlog =
            now.waiting > now.answered + NO_QUEUE_IN_FLIGHT && now.rate() > FITS * now.answered;
        let stands = has_backlog || (now.waiting > 0.0 && loses(SOME));
        let pace = match stands {
            true if self.is_lasting => 1.0,
            true if is_busy => {
                let by_size = (now.waiting / now.agents.max(1.0) / LARGE).min(LASTS_AFTER);
                by_size.max((now.rate() / now.answered - 1.0).clamp(0.5, 1.0))
            }
            _ => -1.0,
        };
        let longest = LASTS_AFTER + usual;
        self.stood = (self.stood + pace * passed).clamp(0.0, longest);
        self.is_lasting = self.stood >= longest || (self.is_lasting && self.stood > 0.0);

        let before = std::mem::replace(&mut self.demand, *now);
        if self.is_lasting {
            let kept = (-passed * now.answered.max(NO_QUEUE_IN_FLIGHT) / ANSWERS).exp();
            blend(&mut self.demand.answered, before.answered, kept);
            for (rate, before) in self.demand.wanted.iter_mut().zip(before.wanted) {
                blend(rate, before, kept);
            }
        }
        // Callers who give up during a stall are not served either.
        let is_losing = self.is_lasting
            || (loses(if self.unserved > 0.0 {
                SHARE_STEP
            } else {
                2.0 * SHARE_STEP
            }) && now.unserved > 1.0);
        let unserved = (1.0 - self.demand.answered / self.demand.rate().max(f64::MIN_POSITIVE))
            .clamp(SHARE_STEP, 0.98);
        if !is_losing {
            self.unserved = 0.0;
        } else if (unserved - self.unserved).abs() >= SHARE_STEP {
            self.unserved = unserved;
        }
    }

    /// Whether more than half of the demand is served.
    pub(super) fn is_mild(&self) -> bool {
        self.demand.rate() < 2.0 * self.demand.answered
    }

    /// The rate that is sure to be served.
    pub(super) fn capacity(&self) -> f64 {
        if self.is_lasting {
            FITS * self.demand.answered
        } else {
            f64::INFINITY
        }
    }
}
