//! Tells slower kinds of request from a queue, by the latency of the kinds that were known before.
//!
//! A larger share of slow requests raises latency and concurrency together, as a queue does. However, a
//! queue also delays the known kinds. The slow requests may wait in a queue of their own, so this evidence
//! holds only while more requests in flight bring more responses.

use std::{ops::AddAssign, time::Duration};

use super::cohorts::NOISE;
use crate::evidence::{mean::Mean, normal_load::kept_after};

/// Recent responses are those of about this many seconds.
const RECENT: f64 = 2.0;

/// The least rise of the mean [`Timings::slowness`] that needs an explanation, and the largest rise for the
/// known kinds that is no queue. Both are natural logarithms of a factor.
const SLOWER: f64 = 0.35;
const DELAYED: f64 = 0.25;

/// The assumed variance of one response's [`Timings::delay`], and the evidence in nats that rules out a queue.
const VARIANCE: f64 = 0.15;
const NEEDED: f64 = 4.0;

/// The fewest responses of known kinds that count, and the most, because they are not independent.
const FEWEST: f64 = 2.5;
const MOST: f64 = 30.0;

/// The number of responses that shows what is usual.
const USUAL_FROM: f64 = 10.0;

/// The evidence is refuted once `MORE_IN_FLIGHT` times the requests have brought less than
/// `MORE_RESPONSES` times the responses.
const MORE_IN_FLIGHT: f64 = 2.0;
const MORE_RESPONSES: f64 = 1.3;

/// The latencies of some served requests. Sums of logarithms keep a few long requests from dominating.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Timings {
    /// The number of responses.
    pub responses: f64,
    /// The sum of the logarithms of their latencies.
    pub slowness: f64,
    /// The number of those responses whose kind has a normal latency.
    pub known: f64,
    /// The sum of the logarithms of their latencies, each divided by its kind's normal latency.
    pub delay: f64,
}

impl Timings {
    /// Adds a response that `took` so long, and whose kind may have a `normal` latency.
    pub fn add(&mut self, took: Duration, normal: Option<Duration>) {
        let slowness = |latency: Duration| (latency.as_secs_f64() / NOISE).ln_1p();
        let own = slowness(took);
        self.responses += 1.0;
        self.slowness += own;
        if let Some(normal) = normal {
            self.known += 1.0;
            self.delay += own - slowness(normal);
        }
    }
}

impl AddAssign for Timings {
    fn add_assign(&mut self, other: Self) {
        self.responses += other.responses;
        self.slowness += other.slowness;
        self.known += other.known;
        self.delay += other.delay;
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct Means {
    slowness: Mean,
    delay: Mean,
}

impl Means {
    fn add(&mut self, timings: Timings, kept: f64) {
        self.slowness.add(timings.slowness, timings.responses, kept);
        self.delay.add(timings.delay, timings.known, kept);
    }
}

/// Whether more requests in flight have brought more responses.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Gain {
    /// The requests in flight and the responses per second when the responses last rose.
    earlier: Option<(f64, f64)>,
    is_refuted: bool,
}

impl Gain {
    /// Notes the present `responses` per second, and returns whether they have kept up with `in_flight`.
    pub(super) fn holds(&mut self, in_flight: f64, responses: f64) -> bool {
        match self.earlier {
            Some((fewer, earlier)) if responses < MORE_RESPONSES * earlier => {
                self.is_refuted |= in_flight > MORE_IN_FLIGHT * fewer;
            }
            _ => self.earlier = Some((in_flight, responses)),
        }
        !self.is_refuted
    }
}

/// Follows one backend's mix of requests.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Mix {
    /// The responses since the last call to [`Self::rules_out_queue`].
    pub(super) new: Timings,
    recent: Means,
    usual: Means,
    gain: Gain,
}

impl Mix {
    /// Lets `seconds` pass, and returns whether responses have become slower only because of their kinds.
    pub(super) fn rules_out_queue(
        &mut self,
        seconds: f64,
        is_limited: bool,
        (in_flight, responses): (f64, f64),
    ) -> bool {
        let new = std::mem::take(&mut self.new);
        self.recent.add(new, (-seconds / RECENT).exp());
        let slower = self.recent.slowness.get() - self.usual.slowness.get();
        if slower < SLOWER || self.usual.slowness.weight < USUAL_FROM {
            if !is_limited {
                self.usual.add(new, kept_after(seconds));
                self.gain = Gain::default();
            }
            return false;
        }
        let bias = self.usual.delay.sum / (self.usual.delay.weight + USUAL_FROM);
        let (delay, known) = (self.recent.delay.get() - bias, self.recent.delay.weight);
        // A queue would have delayed the known kinds as much as all others.
        let nats = known.min(MOST) * slower * (slower / 2.0 - delay) / VARIANCE;
        known >= FEWEST && delay < DELAYED && nats > NEEDED && self.gain.holds(in_flight, responses)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Serves five known pages of 0.16 s and `reports` unknown requests of 1.6 s per second, for `seconds`.
    /// Returns whether a queue is then ruled out.
    fn serve(mix: &mut Mix, seconds: u32, reports: u32, queued: f64, in_flight: f64) -> bool {
        let time = Duration::from_secs_f64;
        let mut second = |_| {
            (0..5).for_each(|_| mix.new.add(time(0.16 + queued), Some(time(0.16))));
            (0..reports).for_each(|_| mix.new.add(time(1.6 + queued), None));
            mix.rules_out_queue(1.0, false, (in_flight, f64::from(5 + reports)))
        };
        (0..seconds).fold(false, |_, nth| second(nth))
    }

    fn steady() -> Mix {
        let mut mix = Mix::default();
        assert!(!serve(&mut mix, 15, 0, 0.0, 1.0));
        mix
    }

    #[test]
    fn slower_kinds_rule_out_a_queue_only_while_the_known_ones_stay_quick() {
        let mut mix = steady();
        assert!(serve(&mut mix, 2, 8, 0.0, 14.0));
        assert!(serve(&mut mix, 600, 8, 0.0, 14.0));
        assert!(!serve(&mut mix, 2, 8, 0.5, 20.0));
        assert!(!serve(&mut steady(), 5, 0, 1.0, 6.0));
    }

    #[test]
    fn slow_requests_that_pile_up_have_a_queue_of_their_own() {
        let mut mix = steady();
        assert!(serve(&mut mix, 2, 8, 0.0, 14.0));
        assert!(!serve(&mut mix, 1, 8, 0.0, 30.0));
        assert!(!serve(&mut mix, 1, 8, 0.0, 14.0));
    }
}
