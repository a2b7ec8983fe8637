//! A backend's figures in calm times.

use super::{blend, cohorts::Cohort, model::LEAST_BASE};

/// Seconds after which a changed figure is the usual one, by two thirds.
const USUAL_AFTER: f64 = 120.0;

/// Calm cohorts that show what is usual.
const KNOWN_FROM: f64 = 4.0;

/// The variance that is assumed at first, and the most weight of one cohort against it.
const VARIANCE: f64 = 0.3;
const MOST_WEIGHT: f64 = 0.1;

/// A calm backend can take so many times its requests.
const HEADROOM: f64 = 1.25;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Usual {
    pub(super) latency: f64,
    /// 0: nothing was seen yet.
    pub(super) in_flight: f64,
    /// Of the logarithm of one request's latency.
    pub(super) variance: f64,
    rate: f64,
    cohorts: f64,
}

impl Usual {
    /// Starts from these figures if it has none. They may include a queue.
    pub(super) fn guess(&mut self, latency: f64, in_flight: f64) {
        if self.in_flight == 0.0 {
            (self.latency, self.in_flight, self.variance) = (latency, in_flight, VARIANCE);
        }
    }

    pub(super) fn is_known(&self) -> bool {
        self.cohorts >= KNOWN_FROM
    }

    /// The fewest workers that are likely if it is late at this rate. Without a crowd, it has had room for the usual peaks.
    pub(super) fn least_workers(&self, rate: f64) -> f64 {
        let peaks = f64::from(rate < HEADROOM * self.rate) * self.in_flight.sqrt();
        (HEADROOM * self.in_flight + peaks).max(1.0)
    }

    /// Learns from a calm cohort, which was sent over so many `seconds`.
    pub(super) fn learn(&mut self, cohort: &Cohort, rate: f64, seconds: f64) {
        self.cohorts += 1.0;
        let weight = self.cohorts.recip().max(seconds / USUAL_AFTER);
        let error = ((cohort.latency + LEAST_BASE) / (self.latency + LEAST_BASE)).ln();
        // The requests of a large cohort do not vary independently.
        let variance = (cohort.count.min(20.0) * error * error).clamp(0.1, 2.0);
        blend(&mut self.variance, variance, weight.min(MOST_WEIGHT));
        blend(&mut self.rate, rate, weight);
        self.move_to(cohort, weight);
    }

    /// Learns slowly from a late cohort that met no queue.
    pub(super) fn adapt(&mut self, cohort: &Cohort, seconds: f64) {
        self.move_to(cohort, (seconds / USUAL_AFTER).min(MOST_WEIGHT));
    }

    fn move_to(&mut self, cohort: &Cohort, weight: f64) {
        blend(&mut self.latency, cohort.latency, weight);
        blend(&mut self.in_flight, cohort.in_flight, weight);
    }
}
