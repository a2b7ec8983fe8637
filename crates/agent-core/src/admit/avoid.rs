//! Tracks which backends this agent should try last. A backend is avoided if it sent a Retry-After,
//! its connections keep breaking, it is much slower than its baseline, or health checks find no
//! healthy endpoint. An avoided backend still gets the request if no other region has spare
//! capacity.

use std::{
    sync::atomic::{
        AtomicBool, AtomicU32, AtomicU64,
        Ordering::{AcqRel, Relaxed},
    },
    time::Duration,
};

use fleet_rules::{Timestamp, endpoints::resets, rules::Mechanism};

use crate::admit::counts::diversion::DiversionReason;

/// The reasons for which requests try other regions before a backend. If several reasons apply, a
/// diverted request is counted under the first one in this list.
pub const AVOID_REASONS: [DiversionReason; 4] = [
    DiversionReason::Unhealthy,
    DiversionReason::RetryAfter,
    DiversionReason::Resets,
    DiversionReason::Slow,
];

/// The number of consecutive requests that a backend must reject before this agent prefers other
/// regions. One or two rejections are not enough, because they may be due to one client's quota or
/// to one endpoint shutting down.
const REJECTIONS: u32 = 3;

/// How long a backend must keep rejecting requests before this agent prefers other regions. The
/// delay lets the control plane react first when traffic is high. Diverting requests sooner would
/// hide the overload, because the control plane detects it from the rejections.
const REFUSED_FOR: Duration = Duration::from_secs(1);

/// The current reasons why requests should try other regions before one backend. Requests read this
/// state, but rarely write it.
#[derive(Debug, Default)]
pub struct Avoid {
    /// When the backend's Retry-After expires, in milliseconds on the agent's clock.
    retry_after_until_ms: AtomicU64,
    /// When the backend stops being avoided for slowness, in milliseconds on the agent's clock.
    slow_until_ms: AtomicU64,
    /// The share of requests that a slow backend still gets, as the bits of an `f32`.
    staying: AtomicU32,
    /// When the backend stops being avoided for broken connections, in milliseconds on the agent's
    /// clock.
    resets_until_ms: AtomicU64,
    /// The latest of `retry_after_until_ms`, `slow_until_ms` and `resets_until_ms`, so that a
    /// request needs to read only one value.
    until_ms: AtomicU64,
    /// The number of consecutive requests that the backend has rejected. A served request resets
    /// the count.
    rejections: AtomicU32,
    /// The time at which the backend's current run of consecutive rejections began, in milliseconds
    /// on the agent's clock.
    refused_ms: AtomicU64,
    /// Whether requests should try other regions first when connections to this backend keep
    /// breaking.
    resets_count: AtomicBool,
    /// Whether health checks find every endpoint unhealthy.
    unhealthy: AtomicBool,
    /// Whether the backend [is under high load](fleet_rules::queue::QueueMonitor::is_loaded). This
    /// affects only requests that would fail over to this backend from other regions.
    is_loaded: AtomicBool,
    /// Whether the backend fails many requests, and is used only because no other region can serve.
    pub(crate) needs_standby: AtomicBool,
}

impl Avoid {
    /// Records that the backend rejected a request, with the Retry-After (`wait`) if it sent one.
    /// Returns `true` if the agent now starts to prefer other regions because of this.
    pub fn refused(&self, now: Timestamp, wait: Option<Duration>) -> bool {
        let before = self.rejections.fetch_add(1, Relaxed);
        if before == 0 {
            self.refused_ms.store(now.as_millis(), Relaxed);
        }
        let first = Timestamp::from_millis(self.refused_ms.load(Relaxed));
        let again = before >= REJECTIONS - 1 && now.since(first) >= REFUSED_FOR;
        wait.is_some_and(|wait| {
            again
                && Mechanism::AvoidRetryAfter.decides()
                && self.extend(&self.retry_after_until_ms, now, wait)
        })
    }

    /// Records that the backend served a request, which resets the count of consecutive rejections.
    pub fn served(&self) {
        // Check before storing, because an unnecessary write would slow down other cores.
        if self.rejections.load(Relaxed) > 0 {
            self.rejections.store(0, Relaxed);
        }
    }

    /// Makes requests try other regions first for the duration `wait`, because the backend is slow.
    /// Returns `true` if the backend was not already avoided for slowness.
    pub fn slow(&self, now: Timestamp, wait: Duration) -> bool {
        self.extend(&self.slow_until_ms, now, wait)
    }

    /// Sets the share of requests that a slow backend still gets, so that its recovery is noticed.
    pub(crate) fn set_staying(&self, share: f32) {
        // Check before storing, because an unnecessary write would slow down other cores.
        if self.staying.load(Relaxed) != share.to_bits() {
            self.staying.store(share.to_bits(), Relaxed);
        }
    }

    /// Returns whether a request stays at a slow backend. `roll` must be uniform in `[0, 1)`.
    pub(crate) fn stays_if_slow(&self, roll: f64) -> bool {
        roll < f64::from(f32::from_bits(self.staying.load(Relaxed)))
    }

    /// Makes requests try other regions first for a while, because connections to the backend keep
    /// breaking. Returns `true` if the backend is newly avoided for that reason.
    pub fn resets(&self, now: Timestamp) -> bool {
        if !self.resets_count.load(Relaxed) {
            return false;
        }
        self.extend(&self.resets_until_ms, now, resets::AVOIDED_FOR)
    }

    /// Sets whether requests should try other regions first when connections to this backend keep
    /// breaking.
    pub(crate) fn set_resets_count(&self, count: bool) {
        // Check before storing, because an unnecessary write would slow down other cores.
        if self.resets_count.load(Relaxed) != count {
            self.resets_count.store(count, Relaxed);
        }
    }

    /// Stops sending requests to other regions first because this backend is slow. This is called
    /// when it is quick again, when no other region could take the requests, or in a traffic spike.
    pub(crate) fn end_slow(&self, now: Timestamp) {
        self.end(&self.slow_until_ms, now);
    }

    /// Stops diverting requests away from a backend whose connections kept breaking. This is called
    /// when the backend accepts connections again.
    pub(crate) fn end_resets(&self, now: Timestamp) {
        self.end(&self.resets_until_ms, now);
    }

    fn end(&self, deadline_ms: &AtomicU64, now: Timestamp) {
        if now.as_millis() < deadline_ms.load(Relaxed) {
            deadline_ms.store(now.as_millis(), Relaxed);
            let all = [
                &self.retry_after_until_ms,
                &self.slow_until_ms,
                &self.resets_until_ms,
            ];
            let latest = all.iter().map(|until| until.load(Relaxed)).max();
            self.until_ms.store(latest.unwrap_or_default(), Relaxed);
        }
    }

    /// Extends `deadline_ms`, the time until which the backend is avoided for one reason, to at
    /// least `wait` from now. Returns whether the previous deadline had already passed.
    fn extend(&self, deadline_ms: &AtomicU64, now: Timestamp, wait: Duration) -> bool {
        let until = (now + wait).as_millis();
        let before = deadline_ms.fetch_max(until, AcqRel);
        self.until_ms.fetch_max(until, AcqRel);
        before <= now.as_millis() && !wait.is_zero()
    }

    /// Sets whether health checks find all of the backend's endpoints unhealthy, and returns
    /// whether that changed.
    pub fn set_unhealthy(&self, unhealthy: bool) -> bool {
        let unhealthy = unhealthy && Mechanism::AvoidUnhealthy.decides();
        self.unhealthy.swap(unhealthy, Relaxed) != unhealthy
    }

    pub(crate) fn is_unhealthy(&self) -> bool {
        self.unhealthy.load(Relaxed)
    }

    /// Sets whether the backend is under high load, which affects requests that would fail over to
    /// it from other regions.
    pub fn set_loaded(&self, is_loaded: bool) {
        // Check before storing, because an unnecessary write would slow down other cores.
        if self.is_loaded() != is_loaded {
            self.is_loaded.store(is_loaded, Relaxed);
        }
    }

    /// Returns whether the backend is under high load, which affects requests that would fail over
    /// to it from other regions.
    pub fn is_loaded(&self) -> bool {
        self.is_loaded.load(Relaxed)
    }

    /// Returns whether requests should try other regions before this backend.
    pub(crate) fn is_on(&self, now: Timestamp) -> bool {
        self.unhealthy.load(Relaxed) || now.as_millis() < self.until_ms.load(Relaxed)
    }

    /// Returns the time until which the backend is (or was) avoided for `reason`, or `None` if that
    /// reason has no time limit.
    pub fn deadline(&self, reason: DiversionReason) -> Option<Timestamp> {
        let deadline_ms = match reason {
            DiversionReason::RetryAfter => &self.retry_after_until_ms,
            DiversionReason::Slow => &self.slow_until_ms,
            DiversionReason::Resets => &self.resets_until_ms,
            _ => return None,
        };
        Some(Timestamp::from_millis(deadline_ms.load(Relaxed)))
    }

    /// Returns whether requests currently try other regions before this backend for the given
    /// `reason`.
    pub fn holds(&self, reason: DiversionReason, now: Timestamp) -> bool {
        match reason {
            DiversionReason::Unhealthy => self.unhealthy.load(Relaxed),
            _ => self.deadline(reason).is_some_and(|until| now < until),
        }
    }

    /// Returns all reasons for which requests currently try other regions before this backend.
    pub fn reasons(&self, now: Timestamp) -> impl Iterator<Item = DiversionReason> {
        let reasons = AVOID_REASONS.into_iter();
        reasons.filter(move |reason| self.holds(*reason, now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_avoided_for_the_longest_time_it_asked_for_and_while_it_is_unhealthy() {
        let at = Timestamp::from_millis;
        let avoid = Avoid::default();
        assert!(!avoid.is_on(at(0)));
        assert!(avoid.slow(at(1000), Duration::from_secs(5)));
        assert!(!avoid.slow(at(2000), Duration::from_secs(1)));
        assert!(avoid.is_on(at(5999)) && !avoid.is_on(at(6000)));
        assert!(avoid.set_unhealthy(true) && !avoid.set_unhealthy(true));
        assert!(avoid.is_on(at(6000)));
        avoid.set_unhealthy(false);
        assert!(!avoid.is_on(at(6000)));
    }

    #[test]
    fn each_reason_ends_at_its_own_time() {
        use DiversionReason::{RetryAfter, Slow};
        let at = Timestamp::from_millis;
        let avoid = Avoid::default();
        assert!(avoid.slow(at(0), Duration::from_secs(30)));
        let refused = [0, 0, 1000].map(|ms| avoid.refused(at(ms), Some(Duration::from_secs(5))));
        assert_eq!(refused, [false, false, true]);
        for (ms, expected) in [
            (5999, &[RetryAfter, Slow][..]),
            (6000, &[Slow]),
            (30_000, &[]),
        ] {
            assert_eq!(avoid.reasons(at(ms)).collect::<Vec<_>>(), expected);
            assert_eq!(avoid.is_on(at(ms)), !expected.is_empty());
        }
    }

    #[test]
    fn it_is_left_alone_once_it_refused_three_in_a_row_over_a_second() {
        let now = Timestamp::from_millis(0);
        let wait = Some(Duration::from_secs(20));
        let avoid = Avoid::default();
        for _ in 0..2 {
            assert!(!avoid.refused(now, wait) && !avoid.refused(now, wait));
            avoid.served();
        }
        assert!(!avoid.refused(now, wait) && !avoid.refused(now, None));
        assert!(!avoid.refused(now, wait) && !avoid.is_on(now));
        let now = now + REFUSED_FOR;
        assert!(avoid.refused(now, wait) && !avoid.refused(now, wait));
        let until = now + Duration::from_secs(20);
        assert!(avoid.is_on(now) && !avoid.is_on(until));
        assert!(
            avoid.refused(until, wait),
            "and at once if it still refuses"
        );
    }
}
