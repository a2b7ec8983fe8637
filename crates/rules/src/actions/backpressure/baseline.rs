//! Feeds a backend's baseline with the cohorts that were measured in steady state. The limit algorithm
//! detects queueing by comparing with this baseline.

use std::cmp::Ordering;

use super::{Normal, blend, cohorts::Cohort, model::LEAST_BASE};
use crate::evidence::normal_load::{NormalLoad, kept_after};

/// The number of latency measurements in steady state that are needed before the backend's learned
/// normal behaviour is trusted.
const KNOWN_FROM: f64 = 4.0;

/// The variance of log(latency) that is assumed until the variance has been measured.
const VARIANCE: f64 = 0.3;

/// A backend in steady state is assumed to have capacity for at least this multiple of its current
/// load.
const HEADROOM: f64 = 1.25;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LoadBaseline {
    normal: NormalLoad,
    /// The variance of the logarithm of a single request's latency.
    pub(super) variance: f64,
    /// The mean difference between the measured and the normal responses per second.
    fluctuation: f64,
    cohorts: f64,
}

impl LoadBaseline {
    /// Takes `latency` and `in_flight` as a first guess at the baseline, unless a baseline exists. The
    /// guess may include queueing, so the first measurement outweighs it.
    pub(super) fn guess(&mut self, latency: f64, in_flight: f64) {
        if self.in_flight() == 0.0 {
            *self = self.with(latency, in_flight);
            self.variance = VARIANCE;
        }
    }

    /// Returns this baseline with another latency and number of requests in flight.
    pub(super) fn with(&self, latency: f64, in_flight: f64) -> Self {
        let mut other = Self {
            normal: NormalLoad::default(),
            ..*self
        };
        other.add(latency, in_flight, self.rate(), 1e-3);
        other
    }

    pub(super) fn save(&self) -> Option<Normal> {
        self.is_known().then(|| Normal {
            latency: self.latency(),
            variance: self.variance,
            in_flight: self.in_flight(),
            rate: self.rate(),
        })
    }

    /// Returns the baseline that another replica has saved, with the weight of a minute's measurements.
    pub(super) fn restore(saved: Normal) -> Self {
        let mut baseline = Self {
            variance: saved.variance,
            cohorts: 60.0,
            ..Self::default()
        };
        baseline.add(saved.latency, saved.in_flight, saved.rate, 60.0);
        baseline
    }

    pub(super) fn is_known(&self) -> bool {
        self.cohorts >= KNOWN_FROM
    }

    pub(super) fn latency(&self) -> f64 {
        self.normal.latency.get()
    }

    pub(super) fn in_flight(&self) -> f64 {
        self.normal.in_flight()
    }

    pub(super) fn rate(&self) -> f64 {
        self.normal.rate.get()
    }

    pub(super) fn scale(&mut self, factor: f64) {
        self.normal.scale(factor);
        self.fluctuation *= factor;
    }

    /// Compares `responses` per second with what the backend normally serves. The rates count as equal if
    /// their difference is small, can be explained by chance, or is usual for this backend. Any rate counts
    /// as equal while the baseline is unknown.
    pub(super) fn compare(&self, responses: f64) -> Ordering {
        let tolerance = (self.rate() / 5.0)
            .max(self.rate().sqrt())
            .max(self.fluctuation);
        if self.is_known() && (responses - self.rate()).abs() > tolerance {
            responses.total_cmp(&self.rate())
        } else {
            Ordering::Equal
        }
    }

    /// Returns a lower bound on how many requests the backend can process in parallel, based on its
    /// normal concurrency. `rate` is the current request rate. If that rate is normal, the bound
    /// also includes the backend's usual random peaks.
    pub(super) fn least_workers(&self, rate: f64) -> f64 {
        let peaks = f64::from(rate < HEADROOM * self.rate()) * self.in_flight().sqrt();
        (HEADROOM * self.in_flight() + peaks).max(1.0)
    }

    /// Updates the baseline from `cohort`, a group of requests that was sent over `seconds` while the
    /// backend was in steady state and served `rate` requests per second.
    pub(super) fn learn(&mut self, cohort: &Cohort, rate: f64, seconds: f64) {
        // The first cohort after a pause must not get the weight of the whole pause.
        let seconds = if self.cohorts == 0.0 {
            0.1
        } else {
            seconds.clamp(0.1, 10.0)
        };
        self.cohorts += 1.0;
        let error = ((cohort.latency + LEAST_BASE) / (self.latency() + LEAST_BASE)).ln();
        // Count at most 20 samples when estimating the variance, because requests that are sent
        // together do not have independent latencies.
        let variance = (cohort.count.min(20.0) * error * error).clamp(0.1, 2.0);
        let weight = self
            .cohorts
            .max(10.0)
            .recip()
            .max(1.0 - kept_after(seconds));
        blend(&mut self.variance, variance, weight);
        self.add(cohort.latency, cohort.in_flight, rate, seconds);
        let difference = (rate - self.rate()).abs();
        blend(&mut self.fluctuation, difference, weight);
    }

    /// Moves the baseline towards `cohort`, a group of requests that was slow even though it did not
    /// queue. A young baseline moves no faster than an old one.
    pub(super) fn adapt(&mut self, cohort: &Cohort, seconds: f64) {
        let weight = self.normal.rate.weight * (1.0 - kept_after(seconds.clamp(0.0, 10.0)));
        self.add(cohort.latency, cohort.in_flight, self.rate(), weight);
    }

    fn add(&mut self, latency: f64, in_flight: f64, rate: f64, seconds: f64) {
        self.normal.learn_latency(latency, seconds, seconds);
        self.normal
            .learn_load(rate * seconds, rate, in_flight, seconds);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lull_between_usual_bursts_is_no_fall_in_throughput() {
        let cohort = Cohort {
            count: 10.0,
            in_flight: 1.0,
            latency: 0.1,
            ..Cohort::default()
        };
        for (rates, expected) in [
            ([12.0; 4], Ordering::Less),
            ([6.0, 30.0, 6.0, 6.0], Ordering::Equal),
        ] {
            let mut baseline = LoadBaseline::default();
            for rate in rates.repeat(20) {
                baseline.learn(&cohort, rate, 1.0);
            }
            assert_eq!(baseline.compare(6.0), expected);
            assert_eq!(baseline.compare(40.0), Ordering::Greater);
        }
    }
}
