//! Backends to use last: they sent a Retry-After, their connections keep breaking, they are much slower
//! than usual here, or health checks find none of their endpoints healthy. If no other region has room,
//! they still get the request.

use std::{
    sync::atomic::{
        AtomicBool, AtomicU32, AtomicU64,
        Ordering::{AcqRel, Relaxed},
    },
    time::Duration,
};

use breaker_core::{Timestamp, endpoints::resets};

use crate::admit::counts::diversion::DiversionReason;

/// The reasons to avoid a backend. Of several, a moved request is counted for the first.
pub const AVOID_REASONS: [DiversionReason; 4] = [
    DiversionReason::Unhealthy,
    DiversionReason::RetryAfter,
    DiversionReason::Resets,
    DiversionReason::Slow,
];

/// Refusals in a row that count against the backend. Fewer may come from one caller's quota or
/// one endpoint that shuts down, and must not move all other traffic.
const REFUSALS: u32 = 3;

/// Least time between the first and the last of them. With more traffic the fleet decides
/// sooner, and it needs to see these refusals.
const REFUSED_FOR: Duration = Duration::from_secs(1);

/// Reasons to avoid one backend. Requests rarely write them.
#[derive(Debug, Default)]
pub struct Avoid {
    /// End of its Retry-After, in milliseconds of the agent's clock.
    retry_after_until_ms: AtomicU64,
    /// Until when it counts as slow, likewise.
    slow_until_ms: AtomicU64,
    /// Until when its connections count as breaking, likewise.
    resets_until_ms: AtomicU64,
    /// The latest of these, so that a request reads one deadline.
    until_ms: AtomicU64,
    /// Refusals since it last served a request,
    refusals: AtomicU32,
    /// and when the first of them was, in milliseconds of the agent's clock.
    refused_ms: AtomicU64,
    /// Broken connections are a reason.
    resets_count: AtomicBool,
    /// Health checks find every endpoint unhealthy.
    unhealthy: AtomicBool,
    /// It [is loaded](breaker_core::queue::QueueMonitor::is_loaded), which matters only to callers of other regions.
    is_loaded: AtomicBool,
}

impl Avoid {
    /// Records a refusal, with its Retry-After if there was one. Returns whether the backend is
    /// avoided for that from now on.
    pub fn refused(&self, now: Timestamp, wait: Option<Duration>) -> bool {
        let before = self.refusals.fetch_add(1, Relaxed);
        if before == 0 {
            self.refused_ms.store(now.as_millis(), Relaxed);
        }
        let first = Timestamp::from_millis(self.refused_ms.load(Relaxed));
        let again = before >= REFUSALS - 1 && now.since(first) >= REFUSED_FOR;
        wait.is_some_and(|wait| again && self.extend(&self.retry_after_until_ms, now, wait))
    }

    /// It served a request.
    pub fn served(&self) {
        // Read first: a write would slow down other cores.
        if self.refusals.load(Relaxed) > 0 {
            self.refusals.store(0, Relaxed);
        }
    }

    /// Avoids it for this time, as it is slow. Returns whether it was not avoided for that before.
    pub fn slow(&self, now: Timestamp, wait: Duration) -> bool {
        self.extend(&self.slow_until_ms, now, wait)
    }

    /// Avoids it as its connections keep breaking. Returns whether it was not avoided for that before.
    pub fn resets(&self, now: Timestamp) -> bool {
        self.resets_count.load(Relaxed)
            && self.extend(&self.resets_until_ms, now, resets::AVOIDED_FOR)
    }

    /// Sets whether broken connections are a reason from now on.
    pub(crate) fn set_resets_count(&self, count: bool) {
        // Read first: a write would slow down other cores.
        if self.resets_count.load(Relaxed) != count {
            self.resets_count.store(count, Relaxed);
        }
    }

    /// Its slowness is no reason any more: no other region is better, or a crowd has come.
    pub(crate) fn end_slow(&self, now: Timestamp) {
        self.end(&self.slow_until_ms, now);
    }

    /// It takes connections again.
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

    /// Makes one reason's deadline at least `wait` away. Returns whether it had passed.
    fn extend(&self, deadline_ms: &AtomicU64, now: Timestamp, wait: Duration) -> bool {
        let until = (now + wait).as_millis();
        let before = deadline_ms.fetch_max(until, AcqRel);
        self.until_ms.fetch_max(until, AcqRel);
        before <= now.as_millis() && !wait.is_zero()
    }

    /// Sets the result of health checks. Returns whether it changed.
    pub fn set_unhealthy(&self, unhealthy: bool) -> bool {
        self.unhealthy.swap(unhealthy, Relaxed) != unhealthy
    }

    /// Sets whether it is loaded.
    pub fn set_loaded(&self, is_loaded: bool) {
        // Read first: a write would slow down other cores.
        if self.is_loaded() != is_loaded {
            self.is_loaded.store(is_loaded, Relaxed);
        }
    }

    /// Whether it is loaded.
    pub(crate) fn is_loaded(&self) -> bool {
        self.is_loaded.load(Relaxed)
    }

    /// Whether to try other regions first.
    pub(crate) fn is_on(&self, now: Timestamp) -> bool {
        self.unhealthy.load(Relaxed) || now.as_millis() < self.until_ms.load(Relaxed)
    }

    /// When a reason ends or ended; `None` for one that has no deadline.
    pub fn deadline(&self, reason: DiversionReason) -> Option<Timestamp> {
        let deadline_ms = match reason {
            DiversionReason::RetryAfter => &self.retry_after_until_ms,
            DiversionReason::Slow => &self.slow_until_ms,
            DiversionReason::Resets => &self.resets_until_ms,
            _ => return None,
        };
        Some(Timestamp::from_millis(deadline_ms.load(Relaxed)))
    }

    /// Whether it is avoided for this reason.
    pub fn holds(&self, reason: DiversionReason, now: Timestamp) -> bool {
        match reason {
            DiversionReason::Unhealthy => self.unhealthy.load(Relaxed),
            _ => self.deadline(reason).is_some_and(|until| now < until),
        }
    }

    /// All reasons for which it is avoided.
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
        let (now, wait) = (Timestamp::from_millis(0), Some(Duration::from_secs(20)));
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
