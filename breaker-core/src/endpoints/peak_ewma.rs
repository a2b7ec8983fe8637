//! The cost of an endpoint: its latency times its requests in flight.
//!
//! The latency is an average that decays with time, not with requests, and jumps to a worse
//! value at once ("peak EWMA", as in Finagle and linkerd). So an endpoint that becomes slow is
//! avoided after its first slow answer, and tried again as that measurement ages. Small
//! differences are ignored, or one slow answer would move all traffic.

use std::time::Duration;

/// Time after which a measurement weighs a third: long enough to remember a slow endpoint
/// between two requests, short enough to notice its recovery soon.
const DECAY: Duration = Duration::from_secs(5);

/// Lower bound of measured latencies.
const FLOOR: Duration = Duration::from_millis(1);

/// An endpoint is slower than another if it takes this many times as long.
const SLOWER: f64 = 3.0;

/// The latency of one endpoint, as one balancer sees it.
#[derive(Debug, Clone, Copy)]
pub struct PeakEwma {
    seconds: f64,
    at: Duration,
}

impl PeakEwma {
    /// Nothing is known yet.
    pub fn unknown(now: Duration) -> Self {
        Self {
            seconds: 0.0,
            at: now,
        }
    }

    /// Adds an answer that came after `waited`.
    #[inline]
    #[must_use]
    pub fn with(self, waited: Duration, now: Duration) -> Self {
        let (before, seconds) = (self.at(now), waited.as_secs_f64());
        let weight = self.weight(now);
        let seconds = match seconds > before {
            true => seconds,
            false => self.seconds * weight + seconds * (1.0 - weight),
        };
        Self { seconds, at: now }
    }

    /// The latency in seconds, decayed to `now`.
    #[inline]
    fn at(self, now: Duration) -> f64 {
        // True for most, and avoids the exponential.
        match self.seconds <= FLOOR.as_secs_f64() {
            true => FLOOR.as_secs_f64(),
            false => (self.seconds * self.weight(now)).max(FLOOR.as_secs_f64()),
        }
    }

    #[inline]
    fn weight(self, now: Duration) -> f64 {
        let age = now.saturating_sub(self.at);
        (-age.as_secs_f64() / DECAY.as_secs_f64()).exp()
    }
}

/// An endpoint's latency and its requests in flight.
#[derive(Debug, Clone, Copy)]
pub struct Cost {
    latency: PeakEwma,
    in_flight: u32,
}

impl Cost {
    /// The cost of an endpoint with so many requests in flight.
    #[inline]
    pub const fn new(latency: PeakEwma, in_flight: u32) -> Self {
        Self { latency, in_flight }
    }

    /// Whether another request costs less here than at the `other` endpoint.
    #[inline]
    pub(crate) fn is_below(self, other: Self, now: Duration) -> bool {
        let [own, others] = [self, other].map(|cost| cost.latency.at(now));
        let waiting = |cost: Self| f64::from(cost.in_flight) + 1.0;
        let alike = own <= SLOWER * others && others <= SLOWER * own;
        match alike {
            true => self.in_flight < other.in_flight,
            false => own * waiting(self) < others * waiting(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoints::choice::cheaper_of_two;

    const MS: Duration = Duration::from_millis(1);

    /// How many of 1,000 requests, one a millisecond, each endpoint gets if it takes
    /// so many milliseconds for each.
    fn spread(takes: &[u32]) -> Vec<usize> {
        let start = Duration::ZERO;
        let mut latencies = vec![PeakEwma::unknown(start); takes.len()];
        let all = Vec::from_iter(0..takes.len());
        let mut running: Vec<(Duration, usize)> = Vec::new();
        let (mut counts, mut dice) = (vec![0; takes.len()], 0x9e37_79b9_7f4a_7c15_u64);
        for step in 0..1000 {
            let now = start + step * MS;
            running.retain(|(end, at)| {
                if *end <= now {
                    latencies[*at] = latencies[*at].with(takes[*at] * MS, now);
                }
                *end > now
            });
            dice ^= dice << 13;
            dice ^= dice >> 7;
            dice ^= dice << 17;
            let cost = |at: &usize| {
                let in_flight = running.iter().filter(|(_, on)| on == at).count();
                Cost::new(latencies[*at], in_flight as u32)
            };
            let at = *cheaper_of_two(&all, cost, dice, now).expect("an endpoint");
            counts[at] += 1;
            running.push((now + takes[at] * MS, at));
        }
        counts
    }

    #[test]
    fn a_slow_endpoint_gets_clearly_fewer_requests() {
        let counts = spread(&[10, 10, 100]);
        assert!(
            counts[2] * 5 < counts[0] && counts[2] * 5 < counts[1],
            "{counts:?}"
        );
        assert!(counts[2] > 0, "it is still asked: {counts:?}");
    }

    #[test]
    fn equals_get_the_same() {
        let counts = spread(&[10, 10, 10, 10]);
        assert!(counts.iter().all(|n| (200..300).contains(n)), "{counts:?}");
    }

    #[test]
    fn a_slow_answer_is_forgotten_with_time() {
        let start = Duration::ZERO;
        let slow = PeakEwma::unknown(start).with(100 * MS, start);
        let quick = PeakEwma::unknown(start).with(10 * MS, start);
        let later = start + 3 * DECAY;
        assert!(Cost::new(quick, 8).is_below(Cost::new(slow, 0), start));
        let quick = quick.with(10 * MS, later);
        assert!(!Cost::new(quick, 1).is_below(Cost::new(slow, 0), later));
    }

    #[test]
    fn one_unlucky_answer_does_not_send_everything_elsewhere() {
        let now = Duration::ZERO;
        let unlucky = PeakEwma::unknown(now).with(25 * MS, now);
        let lucky = PeakEwma::unknown(now).with(10 * MS, now);
        assert!(!Cost::new(lucky, 0).is_below(Cost::new(unlucky, 0), now));
        assert!(Cost::new(lucky, 0).is_below(Cost::new(unlucky, 1), now));
    }
}
