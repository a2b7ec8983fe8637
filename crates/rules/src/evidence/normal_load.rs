//! Learns a backend's baseline: its latency, request rate and requests in flight in normal operation.

use crate::evidence::mean::Mean;

/// After this many seconds, a baseline has moved about two thirds of the way to a new value.
const TIME_CONSTANT: f64 = 120.0;

/// The baseline of one backend. The limit algorithm feeds it with cohorts of requests. The queue
/// monitor feeds it with histograms, which older agents also report.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct NormalLoad {
    /// The seconds per response.
    pub(crate) latency: Mean,
    /// The responses per second.
    pub(crate) rate: Mean,
    /// The seconds that a request stays in flight, whether or not it gets a response.
    pub(crate) stay: Mean,
}

/// Returns the share of its weight that a baseline keeps after `seconds`.
pub(crate) fn kept_after(seconds: f64) -> f64 {
    (-seconds / TIME_CONSTANT).exp()
}

impl NormalLoad {
    /// Learns from a period of `seconds` with the given `latency`, which counts `weight` times.
    pub(crate) fn learn_latency(&mut self, latency: f64, weight: f64, seconds: f64) {
        self.latency
            .add(latency * weight, weight, kept_after(seconds));
    }

    /// Learns from a period of `seconds` with `responses` in total, and a `demand` in requests per
    /// second.
    pub(crate) fn learn_load(&mut self, responses: f64, demand: f64, in_flight: f64, seconds: f64) {
        let kept = kept_after(seconds);
        self.rate.add(responses, seconds, kept);
        self.stay.add(in_flight * seconds, demand * seconds, kept);
    }

    pub(crate) fn in_flight(&self) -> f64 {
        self.stay.sum / self.rate.weight.max(f64::MIN_POSITIVE)
    }

    /// Returns the demand in requests per second. This exceeds the rate of responses, because some
    /// requests fail or are abandoned.
    pub(crate) fn demand(&self) -> f64 {
        (self.stay.weight / self.rate.weight.max(f64::MIN_POSITIVE)).max(self.rate.get())
    }

    /// Multiplies the traffic by `factor`.
    pub(crate) fn scale(&mut self, factor: f64) {
        self.rate.sum *= factor;
        self.stay.sum *= factor;
        self.stay.weight *= factor;
    }
}
