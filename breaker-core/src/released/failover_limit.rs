//! Limits the requests that one agent has in flight to a failover region.
//!
//! Each fast response raises the limit, and each slow request lowers it. This module is kept for
//! its released API. Agents use the [learned limit](crate::backpressure) instead.

use std::time::Duration;

use crate::queue::{OVERTAKES, QueueMonitor, client_timeout::REMEMBERED};
use crate::waits::{Ages, Waits};

/// The extra latency that is tolerated from a failover region before its requests in flight are
/// limited. A response counts as fast if it takes at most `OF_HOME` times the preferred region's
/// latency, plus `FOR_DISTANCE` seconds for the longer network path.
const OF_HOME: f64 = 1.3;
const FOR_DISTANCE: f64 = 0.4;

/// A response from the failover region counts as fast if it takes at most this multiple of that
/// region's lowest observed latency. Fast responses raise the limit on requests in flight.
const OF_QUICKEST: f64 = 1.5;

/// A response from the failover region counts as fast if it takes at most this share of the time
/// that clients are known to wait. Fast responses raise the limit on requests in flight.
const OF_PATIENCE: f64 = 0.3;

/// After this many consecutive slow requests, the failover region is assumed to have a queue, and
/// its requests in flight are limited.
const IN_A_ROW: f64 = 3.0;

/// The lowest value of the limit on requests in flight to a failover region. While the limit is
/// negative, requests are paused until it has risen again.
const LEAST: f64 = -2.0;

/// Limits how many failover requests one agent has in flight to a backend, so that they do not
/// queue there.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct FailoverLimit {
    /// The maximum number of requests in flight, or `None` for no limit.
    limit: Option<f64>,
    /// The latency, in seconds, within which a response counts as fast.
    quick_within: Option<f64>,
    /// The number of pending requests that were already counted as slow, so that the next sample
    /// does not count them again.
    counted: f64,
    /// The number of requests that have been pending for so long that they may be long polls. They
    /// do not count against the limit on requests in flight.
    overtaken: u64,
    /// A running count that rises with each slow request and falls with each fast response.
    /// Limiting starts when it reaches `IN_A_ROW`.
    slow: f64,
    /// The latency of the backend's fastest response, in seconds.
    quickest: Option<f64>,
    /// The latencies of consecutive slow responses received while at most one request was allowed
    /// in flight. Several such responses show that the backend is slow regardless of its load.
    slow_alone: Ages,
    /// The longest time that a request has waited in the agent's queue, which shows how long
    /// clients are willing to wait. The value decays over time.
    held_for: Duration,
}

/// The numbers of fast, slow and abandoned requests since the limit on requests in flight was last
/// updated.
#[derive(Clone, Copy)]
struct Sample {
    quick: f64,
    /// The number of slow requests. Each is counted once, as soon as it has waited too long.
    slow: f64,
    /// The number of slow requests whose clients gave up.
    left: f64,
}

impl FailoverLimit {
    /// Updates the limit on requests in flight to the failover region.
    ///
    /// `waits` holds the request counts and latencies for the time `passed` since the last call,
    /// and `monitor` must have just observed them. `held_for` is how long a client was seen to wait
    /// in the agent's queue during that time.
    pub fn observe(
        &mut self,
        monitor: &QueueMonitor,
        waits: &Waits,
        held_for: Duration,
        passed: Duration,
    ) {
        let sample @ Sample { quick, slow, left } = self.sample(waits);
        self.slow = (self.slow + slow - (IN_A_ROW + 1.0) * quick).max(0.0);
        let kept = (-passed.as_secs_f64() / REMEMBERED).exp();
        self.held_for = self.held_for.mul_f64(kept).max(held_for);
        self.learn(&waits.answered, sample, monitor.expected());
        let quick_within = self.quick_within(monitor);
        self.quick_within = Some(quick_within);
        self.counted = waits.waiting.longer_than(quick_within).total() as f64;

        self.overtaken = waits.waiting.longer_than(OVERTAKES * quick_within).total();
        let queued = waits.in_flight.saturating_sub(self.overtaken);
        self.limit = match self.limit {
            // Apply no limit until a baseline latency is known, because no request can be judged
            // slow without one.
            _ if monitor.expected() <= 0.0 => {
                self.slow = 0.0;
                None
            }
            None => (self.slow >= IN_A_ROW).then_some(waits.in_flight as f64 - self.counted),
            Some(limit) if waits.held == 0 && limit > 2.0 * (queued as f64 + IN_A_ROW) => {
                self.slow = 0.0;
                None
            }
            Some(limit) => {
                // Fast responses normally raise the limit on requests in flight. With nothing in
                // flight, no response can arrive, so raise the limit as time passes instead.
                let idle = match queued {
                    0 => passed.as_secs_f64() / quick_within,
                    _ => 0.0,
                };
                // Lower the limit by the number of abandoned requests (`left`), because the backend
                // may still be working on them.
                Some((limit + quick + (idle - slow) / 2.0 - left).max(LEAST))
            }
        };
    }

    /// Returns the maximum number of requests in flight, or `None` if there is no limit.
    pub fn get(&self) -> Option<u32> {
        self.limit
            .map(|limit| (limit.round() as u32).saturating_add(self.overtaken as u32))
    }

    fn sample(&self, waits: &Waits) -> Sample {
        let within = self.quick_within.unwrap_or(f64::MAX);
        let slow = |ages: &Ages| ages.longer_than(within).total() as f64;
        let all = [&waits.waiting, &waits.answered, &waits.left, &waits.failed];
        Sample {
            quick: waits.answered.total() as f64 - slow(&waits.answered),
            slow: all.into_iter().map(slow).sum::<f64>() - self.counted,
            left: slow(&waits.left),
        }
    }

    fn quick_within(&self, monitor: &QueueMonitor) -> f64 {
        // `held_for` is the longest that any client has waited, which a few patient clients can
        // inflate. Cap it at the time after which most clients give up, if that is known.
        let patience = monitor.state().patience.unwrap_or(f64::INFINITY);
        (OF_HOME * monitor.expected() + FOR_DISTANCE)
            .max(OF_QUICKEST * self.quickest.unwrap_or_default())
            .max(OF_PATIENCE * patience.min(self.held_for.as_secs_f64()))
    }

    /// Learns the backend's best achievable latency, against which responses are judged fast or
    /// slow.
    ///
    /// If requests are repeatedly slow even when sent one at a time, the backend itself has become
    /// slower and limiting it cannot help. The higher latency then counts as the best achievable
    /// one, until a client gives up.
    fn learn(&mut self, answered: &Ages, sample: Sample, at_home: f64) {
        let known = [
            self.quickest,
            answered.shortest(),
            (sample.left > 0.0).then_some(at_home),
        ];
        self.quickest = known.into_iter().flatten().reduce(f64::min);
        if sample.quick + sample.left > 0.0 || self.limit.is_none_or(|limit| limit.round() > 1.0) {
            self.slow_alone = Ages::default();
            return;
        }
        self.slow_alone.merge(answered);
        if self.slow_alone.total() as f64 >= IN_A_ROW {
            self.quickest = std::mem::take(&mut self.slow_alone).shortest();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Timestamp;

    /// Simulates one second, given the latencies of the served requests and the ages of the pending
    /// ones in milliseconds.
    fn second(limit: &mut FailoverLimit, answered: &[u64], waiting: &[u64]) -> Option<u32> {
        let mut waits = Waits {
            in_flight: waiting.len() as u64,
            ..Waits::default()
        };
        for (ages, all) in [
            (&mut waits.answered, answered),
            (&mut waits.waiting, waiting),
        ] {
            all.iter()
                .for_each(|ms| ages.add(Duration::from_millis(*ms), 1));
        }
        let mut monitor = QueueMonitor::new(Timestamp::default());
        monitor.expect(0.1);
        limit.observe(&monitor, &waits, Duration::ZERO, Duration::from_secs(1));
        limit.get()
    }

    fn calm() -> FailoverLimit {
        let mut limit = FailoverLimit::default();
        assert_eq!(second(&mut limit, &[100], &[]), None);
        limit
    }

    #[test]
    fn three_slow_requests_begin_a_limit_before_they_end_and_each_counts_once() {
        let mut limit = calm();
        assert_eq!(second(&mut limit, &[], &[900, 900]), None);
        assert_eq!(second(&mut limit, &[1500], &[1900]), None);
        assert_eq!(second(&mut limit, &[], &[1900, 900, 50, 50]), Some(2));
        assert_eq!(second(&mut limit, &[100, 100], &[1900, 1900]), Some(4));
    }

    #[test]
    fn nothing_is_limited_before_a_usual_latency_is_known() {
        let mut limit = FailoverLimit::default();
        let mut waits = Waits::default();
        waits.answered.add(Duration::from_secs(1), 1);
        waits.answered.add(Duration::from_secs(10), 20);
        let monitor = QueueMonitor::new(Timestamp::default());
        for _ in 0..3 {
            limit.observe(&monitor, &waits, Duration::ZERO, Duration::from_secs(1));
        }
        assert_eq!(limit.get(), None);
    }

    #[test]
    fn slow_requests_beside_quick_ones_are_no_queue() {
        let mut limit = calm();
        for _ in 0..100 {
            assert_eq!(second(&mut limit, &[100, 900, 900, 900], &[]), None);
        }
    }

    #[test]
    fn a_limit_ends_without_requests_beside_a_long_poll_and_when_it_shortens_no_wait() {
        for (answered, waiting) in [(&[][..], &[][..]), (&[900], &[100]), (&[], &[20_000])] {
            let mut limit = calm();
            assert_eq!(second(&mut limit, &[900; 3], &[]), Some(0));
            assert!((0..20).any(|_| second(&mut limit, answered, waiting).is_none()));
        }
    }
}
