//! Which addresses are ejected, and their failures in a row.

use std::{
    sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use breaker_core::endpoints::ejection::{EjectionReason, EjectionRecord};
use fleet_config::Ejection;

use super::{Addresses, TargetAddress};

/// [`Ejections::reason`] is a place in this.
const REASONS: [EjectionReason; 3] = [
    EjectionReason::FailuresInARow,
    EjectionReason::FailsMoreOften,
    EjectionReason::RefusesMoreOften,
];

/// One address's part. Times are milliseconds since [`Addresses::start`].
#[derive(Debug, Default)]
pub(super) struct Ejections {
    /// Failures in a row.
    failures: AtomicU32,
    /// When it last failed; 0: not since its last ejection began.
    failed_ms: AtomicU64,
    /// See [`EjectionRecord`].
    since_ms: AtomicU64,
    until_ms: AtomicU64,
    times: AtomicU32,
    /// Its siblings could not replace it, and are not asked to before this time.
    needed_until_ms: AtomicU64,
    /// Of the last ejection.
    reason: AtomicU8,
    /// It served some requests when it was last ejected, and no health check has failed since.
    served_some: AtomicBool,
    /// A health check ended its last ejection, and no request has succeeded since then.
    vouched: AtomicBool,
}

impl Ejections {
    fn record(&self) -> EjectionRecord {
        let time = |millis: &AtomicU64| Duration::from_millis(millis.load(Relaxed));
        let times = self.times.load(Relaxed);
        EjectionRecord::new(time(&self.since_ms), time(&self.until_ms), times)
    }

    fn set_record(&self, record: EjectionRecord) {
        self.times.store(record.times, Relaxed);
        self.since_ms.store(millis(record.since), Relaxed);
        self.until_ms.store(millis(record.until), Relaxed);
    }
}

impl TargetAddress {
    /// Why it was last ejected.
    pub fn ejection_reason(&self) -> EjectionReason {
        REASONS[usize::from(self.ejections.reason.load(Relaxed))]
    }

    /// Its health check failed. So checks see its trouble, and one that passes may end its ejection.
    pub fn check_failed(&self) {
        self.ejections.served_some.store(false, Relaxed);
    }

    /// Its siblings could not replace it. That is assumed `until` this time since the backend's start.
    pub fn set_needed(&self, until: Duration) {
        self.ejections.needed_until_ms.store(millis(until), Relaxed);
    }

    /// See [`set_needed`](Self::set_needed).
    pub fn is_needed(&self, now: Duration) -> bool {
        millis(now) < self.ejections.needed_until_ms.load(Relaxed)
    }

    /// Its ejections so far.
    pub fn ejection_record(&self) -> EjectionRecord {
        self.ejections.record()
    }
}

impl Addresses {
    /// The settings of ejections.
    pub fn ejection(&self) -> Ejection {
        **self.ejection.load()
    }

    /// A request to it succeeded.
    pub fn succeeded(&self, target: &TargetAddress) {
        let own = &target.ejections;
        // Read first: a write would slow down other cores.
        if own.failures.load(Relaxed) > 0 || own.vouched.load(Relaxed) {
            own.failures.store(0, Relaxed);
            own.vouched.store(false, Relaxed);
        }
    }

    /// A request or a connection to it failed. Returns whether it is to be ejected for its
    /// failures in a row.
    pub fn failed(&self, target: &TargetAddress, now: Instant) -> bool {
        let (settings, now) = (self.ejection(), self.since_start(now));
        let own = &target.ejections;
        if !settings.counts_failure(own.record(), now) {
            return false;
        }
        own.failed_ms.store(millis(now).max(1), Relaxed);
        let failures = own.failures.fetch_add(1, Relaxed).saturating_add(1);
        let shares_trouble = |other: &TargetAddress| {
            let failed_ms = other.ejections.failed_ms.load(Relaxed);
            let is_sibling = !std::ptr::eq(other, target);
            let lately = settings.shares_trouble(Duration::from_millis(failed_ms), now);
            is_sibling && failed_ms > 0 && lately
        };
        settings.is_due(failures)
            && !(settings.heeds_siblings(EjectionReason::FailuresInARow)
                && self.targets.load().iter().any(|t| shares_trouble(t)))
    }

    /// Ejects it, if there is room. Returns for how long. `served_some`: health checks are no
    /// news about it.
    pub fn eject(
        &self,
        target: &TargetAddress,
        (reason, served_some): (EjectionReason, bool),
        now: Instant,
    ) -> Option<Duration> {
        let _alone = self.ejecting.try_lock().ok()?;
        if self.ejected_for(target, now).is_some() {
            return None;
        }
        let (settings, targets) = (self.ejection(), self.targets.load());
        let time = self.since_start(now);
        let room = settings.room(targets.as_slice(), |t| t.ejections.record(), time)?;
        if let Some(other) = room.restore {
            self.take_back(other, now);
        }
        let own = &target.ejections;
        let place = REASONS.iter().position(|known| *known == reason);
        own.reason.store(place.unwrap_or_default() as u8, Relaxed);
        let in_a_row = reason == EjectionReason::FailuresInARow;
        own.served_some.store(served_some && !in_a_row, Relaxed);
        let failures = if in_a_row { settings.probation() } else { 0 };
        own.failures.store(failures, Relaxed);
        own.failed_ms.store(0, Relaxed);
        let record = own.record().ejected(time, &settings);
        own.set_record(record);
        self.changed();
        record.left(time)
    }

    /// Ends an ejection that does not help, without probation. Returns whether it still lasted.
    pub fn end_ejection(&self, target: &TargetAddress, now: Instant) -> bool {
        let lasts = self.ejected_for(target, now).is_some();
        if lasts {
            target.ejections.failures.store(0, Relaxed);
            self.take_back(target, now);
        }
        lasts
    }

    /// It passed a health check, which ends its ejection, unless requests have shown that checks
    /// say nothing about them.
    pub(super) fn vouch_for(&self, target: &TargetAddress, now: Instant) {
        let own = &target.ejections;
        let is_no_news = own.vouched.load(Relaxed) || own.served_some.load(Relaxed);
        let time = self.since_start(now);
        if own.record().ends_by_check(is_no_news, time) {
            own.vouched.store(true, Relaxed);
            self.take_back(target, now);
            let endpoint = &target.endpoint;
            tracing::info!(%endpoint, "a health check passed: it is used again");
        }
    }

    fn take_back(&self, target: &TargetAddress, now: Instant) {
        let now = millis(self.since_start(now));
        target.ejections.until_ms.store(now, Relaxed);
        self.changed();
    }

    /// Whether every address is ejected, or failed its last request.
    pub(crate) fn all_fail(&self, now: Instant) -> bool {
        let fails = |target: &TargetAddress| {
            target.ejections.failures.load(Relaxed) > 0 || self.ejected_for(target, now).is_some()
        };
        self.targets.load().iter().all(|target| fails(target))
    }

    /// Whether another address is healthy and not drained; `serving`: nor ejected, and did not fail its last request.
    pub(crate) fn has_sibling(&self, target: &TargetAddress, serving: bool, now: Instant) -> bool {
        let unhealthy = self.unhealthy.load();
        self.undrained().iter().any(|other| {
            let serves = || {
                other.ejections.failures.load(Relaxed) == 0
                    && self.ejected_for(other, now).is_none()
            };
            let is_healthy = || {
                !other.is_failing()
                    && (unhealthy.0.is_empty()
                        || !unhealthy.0.contains(&other.endpoint.to_string()))
            };
            !std::ptr::eq(&**other, target) && (!serving || serves()) && is_healthy()
        })
    }

    /// Endpoints with an address that is ejected.
    pub(crate) fn ejected(&self, now: Instant) -> Vec<String> {
        self.those(|target| self.ejected_for(target, now).is_some())
    }

    /// The rest of its ejection, if it is ejected.
    pub fn ejected_for(&self, target: &TargetAddress, now: Instant) -> Option<Duration> {
        target.ejections.record().left(self.since_start(now))
    }
}

fn millis(time: Duration) -> u64 {
    time.as_millis() as u64
}
