//! Learns a backend's steady-state latency, concurrency and request rate. The limit algorithm
//! detects queueing by comparing with this baseline.

use super::{blend, cohorts::Cohort, model::LEAST_BASE};

/// The time constant, in seconds, of the moving averages that track a backend's normal behaviour.
/// After this time, an average has moved two thirds of the way to a changed value.
const BASELINE_TIME_CONSTANT: f64 = 120.0;

/// The number of latency measurements in steady state that are needed before the backend's learned
/// normal behaviour is trusted.
const KNOWN_FROM: f64 = 4.0;

/// Constants for estimating how much a backend's latency varies, measured as the variance of
/// log(latency). `VARIANCE` is the initial value, used until the variance has been measured.
/// `MOST_WEIGHT` caps how much one new measurement can move the running average.
const VARIANCE: f64 = 0.3;
const MOST_WEIGHT: f64 = 0.1;

/// A backend in steady state is assumed to have capacity for at least this multiple of its current
/// load.
const HEADROOM: f64 = 1.25;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LoadBaseline {
    pub(super) latency: f64,
    /// The number of requests that the backend normally has in flight, or 0 if nothing has been
    /// measured yet.
    pub(super) in_flight: f64,
    /// The variance of the logarithm of a single request's latency.
    pub(super) variance: f64,
    rate: f64,
    cohorts: f64,
}

impl LoadBaseline {
    /// Takes `latency` and `in_flight` as a first guess at the backend's normal latency and
    /// concurrency. Does nothing if these normal values are already set. The guess may include
    /// queueing.
    pub(super) fn guess(&mut self, latency: f64, in_flight: f64) {
        if self.in_flight == 0.0 {
            self.latency = latency;
            self.in_flight = in_flight;
            self.variance = VARIANCE;
        }
    }

    pub(super) fn is_known(&self) -> bool {
        self.cohorts >= KNOWN_FROM
    }

    /// Returns the normal time between two responses in seconds, up to half a second.
    pub(super) fn response_gap(&self) -> f64 {
        self.rate.max(2.0).recip()
    }

    /// Returns a lower bound on how many requests the backend can process in parallel, based on its
    /// normal concurrency. `rate` is the current request rate. If that rate is normal, the bound
    /// also includes the backend's usual random peaks.
    pub(super) fn least_workers(&self, rate: f64) -> f64 {
        let peaks = f64::from(rate < HEADROOM * self.rate) * self.in_flight.sqrt();
        (HEADROOM * self.in_flight + peaks).max(1.0)
    }

    /// Updates the backend's normal latency, concurrency and request rate from `cohort`, a group of
    /// requests that was sent over `seconds` while the backend was in steady state.
    pub(super) fn learn(&mut self, cohort: &Cohort, rate: f64, seconds: f64) {
        self.cohorts += 1.0;
        let weight = self.cohorts.recip().max(seconds / BASELINE_TIME_CONSTANT);
        let error = ((cohort.latency + LEAST_BASE) / (self.latency + LEAST_BASE)).ln();
        // Count at most 20 samples when estimating the variance, because requests that are sent
        // together do not have independent latencies.
        let variance = (cohort.count.min(20.0) * error * error).clamp(0.1, 2.0);
        blend(&mut self.variance, variance, weight.min(MOST_WEIGHT));
        blend(&mut self.rate, rate, weight);
        self.move_to(cohort, weight);
    }

    /// Slowly moves the backend's normal latency and concurrency towards those of `cohort`, a group
    /// of requests that was slow even though it did not queue.
    pub(super) fn adapt(&mut self, cohort: &Cohort, seconds: f64) {
        self.move_to(cohort, (seconds / BASELINE_TIME_CONSTANT).min(MOST_WEIGHT));
    }

    fn move_to(&mut self, cohort: &Cohort, weight: f64) {
        blend(&mut self.latency, cohort.latency, weight);
        blend(&mut self.in_flight, cohort.in_flight, weight);
    }
}
