//! Tracks a backend's recent outcomes at Envoy and HAProxy, to detect three states that its breaker
//! does not show. The backend may be down (every request fails immediately), full (requests queue),
//! or overrun (most clients give up waiting).

use std::time::Duration;

use crate::time::Timestamp;

/// A backend counts as completely down after `DOWN_FAILURES` consecutive failures spanning at least
/// `DOWN_FOR`. A backend that is merely overloaded serves some requests every second.
const DOWN_FAILURES: u64 = 20;
const DOWN_FOR: Duration = Duration::from_secs(1);

/// A backend's health is re-evaluated once the newly collected outcomes include `SAMPLE_SIZE`
/// requests and span `SAMPLE_TIME`.
const SAMPLE_SIZE: u64 = 5;
const SAMPLE_TIME: Duration = Duration::from_secs(1);

/// A backend counts as healthy if it served at least this share of the requests since its health
/// was last evaluated.
const WELL: f64 = 0.9;

/// A backend counts as full, meaning that requests queue there, if its latency exceeds
/// `FULL_FACTOR` times its baseline latency plus `FULL_EXTRA_SECONDS`.
const FULL_FACTOR: f64 = 2.0;
const FULL_EXTRA_SECONDS: f64 = 0.05;

/// The weights of a new sample in the moving average that gives a backend's baseline latency.
/// `BASELINE_FALLS_BY` applies to a sample that is faster than the baseline, and
/// `BASELINE_RISES_BY` to a slower one. The baseline therefore falls quickly and rises slowly.
const BASELINE_FALLS_BY: f64 = 0.5;
const BASELINE_RISES_BY: f64 = 0.01;

/// A backend gets less failover traffic after most of its clients gave up waiting. The share that
/// it may receive then rises again by this much per second.
const ROOM_REGAINED: f64 = 0.05;

/// How long a backend is still treated as overloaded after the last sample in which requests queued
/// or most clients gave up.
const REMEMBERED_FOR: Duration = Duration::from_secs(30);

/// The outcomes of the requests in one report from a proxy.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct ProxyOutcomes {
    /// The number of requests that got a successful response.
    pub served: u64,
    /// The number of requests that failed or got an overload response.
    pub failed: u64,
    /// The number of requests whose clients disconnected before a response arrived.
    pub gone: u64,
    /// The total time that all requests spent in flight.
    pub waited: Duration,
}

impl ProxyOutcomes {
    fn count(&self) -> u64 {
        self.served
            .saturating_add(self.failed)
            .saturating_add(self.gone)
    }
}

/// A backend's recent request outcomes at Envoy and HAProxy. They show whether the backend is down,
/// is queueing requests, or is so slow that most clients give up.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Recent {
    /// The number of failures since the last served request, with the times of the first and the
    /// last.
    failures: (u64, Timestamp, Timestamp),
    /// Whether a trial request has stayed pending, instead of failing immediately, since the
    /// backend last served a request. If so, the backend does not count as completely down.
    keeps_waiting: bool,
    /// The outcomes that have not been evaluated yet, and the time of the first one.
    sample: (ProxyOutcomes, Timestamp),
    is_well: bool,
    /// The baseline latency, in seconds.
    baseline: Option<f64>,
    full: Option<Timestamp>,
    /// The last time that most clients gave up waiting, and the share of failover traffic that the
    /// backend was allowed then.
    overrun: Option<(Timestamp, f64)>,
}

impl Recent {
    /// Records the outcomes from one proxy report.
    pub fn record(&mut self, ends: ProxyOutcomes, now: Timestamp) {
        let (count, first, _) = self.failures;
        if ends.served > 0 {
            self.failures.0 = 0;
            self.keeps_waiting = false;
        } else if ends.failed > 0 {
            let first = if count == 0 { now } else { first };
            self.failures = (count.saturating_add(ends.failed), first, now);
        }

        let (sum, since) = &mut self.sample;
        *since = if sum.count() == 0 { now } else { *since };
        sum.served = sum.served.saturating_add(ends.served);
        sum.failed = sum.failed.saturating_add(ends.failed);
        sum.gone = sum.gone.saturating_add(ends.gone);
        sum.waited = sum.waited.saturating_add(ends.waited);
        if sum.count() >= SAMPLE_SIZE && now.since(*since) >= SAMPLE_TIME {
            let sample = std::mem::take(sum);
            self.judge(sample, now);
        }
    }

    /// Records a trial request that did not fail immediately, which suggests that the backend may
    /// be serving again, possibly slowly.
    pub fn record_waiting_trial(&mut self) {
        self.keeps_waiting = true;
    }

    fn judge(&mut self, sample: ProxyOutcomes, now: Timestamp) {
        let count = sample.count() as f64;
        self.is_well = sample.served as f64 >= WELL * count;
        if sample.gone > sample.count() / 2 {
            self.overrun = Some((now, self.room(now) / 2.0));
            self.full = Some(now);
        }
        let took = sample.waited.as_secs_f64() / count;
        if self
            .baseline
            .is_some_and(|baseline| took > FULL_FACTOR * baseline + FULL_EXTRA_SECONDS)
        {
            self.full = Some(now);
        }
        if self.is_well {
            let baseline = self.baseline.get_or_insert(took);
            let follows = if took < *baseline {
                BASELINE_FALLS_BY
            } else {
                BASELINE_RISES_BY
            };
            *baseline += follows * (took - *baseline);
        }
    }

    /// Returns whether requests have recently queued at the backend. Such a backend cannot take
    /// over another region's traffic for long.
    pub fn is_full(&self, now: Timestamp) -> bool {
        self.full.is_some_and(|at| now.since(at) < REMEMBERED_FOR)
    }

    /// Returns whether the backend fails every request immediately.
    pub(super) fn is_down(&self) -> bool {
        let (count, first, last) = self.failures;
        count >= DOWN_FAILURES && last.since(first) >= DOWN_FOR && !self.keeps_waiting
    }

    pub(super) fn is_well(&self) -> bool {
        self.is_well
    }

    pub(super) fn was_overrun(&self, now: Timestamp) -> bool {
        self.overrun
            .is_some_and(|(at, _)| now.since(at) < REMEMBERED_FOR)
    }

    /// Returns the share of its failover traffic that the backend should currently receive. The
    /// share drops below 1 when most clients give up waiting, and then recovers gradually.
    pub(super) fn room(&self, now: Timestamp) -> f64 {
        self.overrun.map_or(1.0, |(at, room)| {
            (room + ROOM_REGAINED * now.since(at).as_secs_f64()).min(1.0)
        })
    }
}
