//! Exponentially weighted means and rates.

use crate::waits::{Ages, BUCKETS, middle};

/// The sample sizes for a backend's moving averages. Rates are averaged over about the last
/// `SAMPLE_REQUESTS` requests, and latencies over half that number. At high traffic, each average
/// spans at least `SAMPLE_SECONDS` instead.
pub(crate) const SAMPLE_REQUESTS: f64 = 16.0;
pub(crate) const SAMPLE_SECONDS: f64 = 0.5;

/// The longest period over which a rate is averaged, in seconds.
pub(crate) const LONGEST_SAMPLE: f64 = 10.0;

/// A moving average in which older values have less weight. Used for a backend's latencies and
/// request rates.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Mean {
    pub(crate) sum: f64,
    pub(crate) weight: f64,
}

impl Mean {
    /// Creates a moving average of a request rate. It reports `rate` until real measurements
    /// outweigh that initial value.
    pub(crate) fn of_rate(rate: f64) -> Self {
        Self {
            sum: rate * SAMPLE_SECONDS,
            weight: SAMPLE_SECONDS,
        }
    }

    pub(crate) fn get(self) -> f64 {
        if self.weight > 0.0 {
            self.sum / self.weight
        } else {
            0.0
        }
    }

    /// Updates the moving average: multiplies the weight of all earlier values by `kept`, so that
    /// they fade, and then adds `sum` with the given `weight`.
    pub(crate) fn add(&mut self, sum: f64, weight: f64, kept: f64) {
        self.sum = self.sum * kept + sum;
        self.weight = self.weight * kept + weight;
    }

    /// Updates this moving average of a request rate with the `requests` counted in the last
    /// `passed` seconds. The average spans at least `least` seconds.
    pub(crate) fn add_rate(&mut self, requests: f64, passed: f64, least: f64) {
        let span = (SAMPLE_REQUESTS / self.get()).min(LONGEST_SAMPLE);
        // Let older values fade faster after a burst, because the burst alone has enough requests
        // to measure the rate.
        let faded = (passed / span)
            .max(requests / SAMPLE_REQUESTS)
            .min(passed / least);
        self.add(requests, passed, (-faded).exp());
    }
}

pub(crate) fn add(counts: &mut [f32; BUCKETS], ages: &Ages) {
    for (count, more) in counts.iter_mut().zip(ages.counts()) {
        *count += *more as f32;
    }
}

/// Returns the mean latency in seconds from histogram bucket counts.
pub(crate) fn mean(counts: impl Iterator<Item = f32>) -> f64 {
    let mut mean = Mean::default();
    for (at, count) in counts.enumerate().filter(|(_, count)| *count > 0.0) {
        mean.add(middle(at) * f64::from(count), count.into(), 1.0);
    }
    mean.get()
}
