//! Counts each address's consecutive failures, and tracks its ejections. An address is ejected while
//! either the agent or the control plane says so.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use fleet_config::Ejection;
use fleet_rules::{
    endpoints::ejection::{EjectionReason, EjectionRecord},
    rules::{Exception, Mechanism},
};

use super::{Addresses, TargetAddress};

/// All ejection reasons. [`Ejections::reason`] is an index into this array.
const REASONS: [EjectionReason; 4] = [
    EjectionReason::FailuresInARow,
    EjectionReason::FailsMoreOften,
    EjectionReason::RefusesMoreOften,
    EjectionReason::SlowerThanSiblings,
];

/// One address's failures and ejections. Times are in milliseconds after [`Addresses::start`].
#[derive(Debug, Default)]
pub(super) struct Ejections {
    /// The number of consecutive failures.
    failures: AtomicU32,
    /// The time of the last failure, or 0 if there was none since the last ejection began.
    failed_ms: AtomicU64,
    /// This field and the next two store an [`EjectionRecord`].
    since_ms: AtomicU64,
    until_ms: AtomicU64,
    times: AtomicU32,
    /// The time at which the control plane's last ejection of the address ends or ended.
    fleet_until_ms: AtomicU64,
    /// The time until which the address stays in use, because its siblings could not replace it.
    needed_until_ms: AtomicU64,
    /// The reason for the last ejection, as an index into `REASONS`.
    reason: AtomicU8,
    /// Whether the address was still serving some requests when it was last ejected, and has not
    /// failed a health check after that. If so, a passing health check does not end the ejection.
    served_some: AtomicBool,
    /// Whether the address's last ejection ended early because a health check passed, and no
    /// request has succeeded after that. If so, another passing check does not end the next
    /// ejection.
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
    /// Returns the reason for the agent's own last ejection of this address.
    pub fn ejection_reason(&self) -> EjectionReason {
        REASONS[usize::from(self.ejections.reason.load(Relaxed))]
    }

    /// Records a failed health check. Checks then detect the fault, so a passing one ends an ejection.
    pub fn check_failed(&self) {
        self.ejections.served_some.store(false, Relaxed);
    }

    /// Keeps the address in use `until` the given time, because its siblings could not replace it.
    pub fn set_needed(&self, until: Duration) {
        self.ejections.needed_until_ms.store(millis(until), Relaxed);
    }

    /// Returns whether the mark of [`set_needed`](Self::set_needed) still holds.
    pub fn is_needed(&self, now: Duration) -> bool {
        millis(now) < self.ejections.needed_until_ms.load(Relaxed)
    }

    /// Returns the agent's own ejections of this address.
    pub fn ejection_record(&self) -> EjectionRecord {
        self.ejections.record()
    }

    /// Returns when this address's last ejection ended, whoever decided on it.
    pub(super) fn returned_at(&self) -> Option<Duration> {
        let own = &self.ejections;
        let millis = own
            .until_ms
            .load(Relaxed)
            .max(own.fleet_until_ms.load(Relaxed));
        (millis > 0).then(|| Duration::from_millis(millis))
    }
}

impl Addresses {
    /// Returns the service's `ejection` settings.
    pub fn ejection(&self) -> Ejection {
        **self.ejection.load()
    }

    /// Returns whether an ejection must be judged against siblings, although there are none.
    pub fn lacks_comparison(&self) -> bool {
        self.targets.load().len() < 2
            && self
                .ejection()
                .heeds_siblings(EjectionReason::FailuresInARow)
    }

    /// Records a successful request to `target`, which resets its count of consecutive failures.
    pub fn succeeded(&self, target: &TargetAddress) {
        let own = &target.ejections;
        // Check before storing, because an unnecessary write would slow down other cores.
        if own.failures.load(Relaxed) > 0 || own.vouched.load(Relaxed) {
            own.failures.store(0, Relaxed);
            own.vouched.store(false, Relaxed);
        }
        self.note_running(target);
        if !target.served.load(Relaxed) {
            target.served.store(true, Relaxed);
        }
    }

    /// Records a failed request or connection to `target`. Returns whether the address should be
    /// ejected for consecutive failures.
    pub fn failed(&self, target: &TargetAddress, now: Instant) -> bool {
        let settings = self.ejection();
        let now = self.since_start(now);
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
                && self.targets.load().iter().any(|t| shares_trouble(t))
                && Exception::SiblingFailed.decides())
    }

    /// Ejects `target` from load balancing, and returns the duration of the ejection. Returns
    /// `None` if it is not ejected, for example because too many addresses already are.
    ///
    /// `served_some` means that the address was failing only some of its requests. A passing health
    /// check then does not end the ejection, because it does not show that the address has
    /// recovered.
    pub fn eject(
        &self,
        target: &TargetAddress,
        (reason, served_some): (EjectionReason, bool),
        now: Instant,
    ) -> Option<Duration> {
        let _alone = self.ejecting.try_lock()?;
        if self.ejected_for(target, now).is_some() {
            return None;
        }
        let settings = self.ejection();
        let targets = self.targets.load();
        let time = self.since_start(now);
        // The control plane's ejections count towards the limit, but are never old enough to end.
        let record = |other: &Arc<TargetAddress>| match self.fleet_ejection(other, now) {
            Some((left, _)) => EjectionRecord::new(time, time + left, 1),
            None => other.ejections.record(),
        };
        let room = settings.room(targets.as_slice(), record, time)?;
        if let Some(other) = room.restore {
            self.take_back(other, now);
        }
        let own = &target.ejections;
        let index = REASONS.iter().position(|known| *known == reason);
        own.reason.store(index.unwrap_or_default() as u8, Relaxed);
        let in_a_row = reason == EjectionReason::FailuresInARow;
        own.served_some.store(served_some && !in_a_row, Relaxed);
        let failures = if in_a_row && Mechanism::Probation.decides() {
            settings.probation()
        } else {
            0
        };
        own.failures.store(failures, Relaxed);
        own.failed_ms.store(0, Relaxed);
        let record = own.record().ejected(time, &settings);
        own.set_record(record);
        target.balance.forget_misses();
        self.changed();
        record.left(time)
    }

    /// Records that the control plane's ejection of `target` lasts `until` the given time.
    pub(super) fn note_fleet_ejection(&self, target: &TargetAddress, until: Instant) {
        let until = millis(self.since_start(until));
        target.ejections.fleet_until_ms.store(until, Relaxed);
        target.balance.forget_misses();
    }

    /// Ends the agent's own ejection of an address early, because ejecting it has not helped. The
    /// address skips the usual probation, during which one failure would eject it again. The result
    /// says whether the address was still ejected.
    pub fn end_ejection(&self, target: &TargetAddress, now: Instant) -> bool {
        let lasts = self.is_ejected_here(target, now);
        if lasts {
            target.ejections.failures.store(0, Relaxed);
            self.take_back(target, now);
        }
        lasts
    }

    /// Ends the ejection of an address because it passed a health check. Does nothing if this
    /// address is known to pass health checks even while its requests fail.
    pub(super) fn vouch_for(&self, target: &TargetAddress, now: Instant) {
        let own = &target.ejections;
        let is_no_news = own.vouched.load(Relaxed) || own.served_some.load(Relaxed);
        let time = self.since_start(now);
        if own.record().ends_by_check(is_no_news, time) && Exception::CheckPassed.decides() {
            own.vouched.store(true, Relaxed);
            self.take_back(target, now);
            let endpoint = &target.endpoint;
            tracing::info!(%endpoint, "ejected endpoint passed a health check and receives traffic again");
        }
    }

    fn take_back(&self, target: &TargetAddress, now: Instant) {
        let now = millis(self.since_start(now));
        target.ejections.until_ms.store(now, Relaxed);
        self.changed();
    }

    /// Returns whether every address is either ejected or failed its last request.
    pub(crate) fn all_fail(&self, now: Instant) -> bool {
        let fails = |target: &TargetAddress| {
            target.ejections.failures.load(Relaxed) > 0 || self.ejected_for(target, now).is_some()
        };
        self.targets.load().iter().all(|target| fails(target))
    }

    /// Returns whether the backend has an address other than `target` that is healthy and not
    /// drained. If `serving` is set, that address must also not be ejected, and must not have
    /// failed its last request.
    pub(crate) fn has_sibling(&self, target: &TargetAddress, serving: bool, now: Instant) -> bool {
        self.undrained().iter().any(|other| {
            let serves = || {
                other.ejections.failures.load(Relaxed) == 0
                    && self.ejected_for(other, now).is_none()
            };
            !std::ptr::eq(&**other, target) && (!serving || serves()) && self.is_healthy(other)
        })
    }

    /// Records that a request which was `sent` at the given time has lost its connection. Returns whether
    /// it was already in flight when connections began to break.
    pub(crate) fn is_of_one_crash(&self, sent: Duration, now: Duration) -> bool {
        let began = self.broke_at.get();
        let has_served = |target: &Arc<TargetAddress>| target.balance.served_since(began).is_some();
        if sent <= began {
            return true;
        }
        let is_new = self.targets.load().iter().any(has_served);
        if is_new {
            self.broke_at.set(now);
        }
        is_new
    }

    /// Returns the endpoints with an address that this agent has ejected by itself.
    pub(crate) fn ejected(&self, now: Instant) -> Vec<String> {
        self.those(|target| self.is_ejected_here(target, now))
    }

    fn is_ejected_here(&self, target: &TargetAddress, now: Instant) -> bool {
        target.ejections.record().is_ejected(self.since_start(now))
    }

    /// Returns whether the agent or the control plane has ejected `target`.
    pub fn is_ejected(&self, target: &TargetAddress, now: Instant) -> bool {
        self.ejected_for(target, now).is_some()
    }

    /// Returns the remaining ejection time of `target`, or `None` if it is not ejected.
    pub fn ejected_for(&self, target: &TargetAddress, now: Instant) -> Option<Duration> {
        let own = target.ejections.record().left(self.since_start(now));
        own.max(self.fleet_ejection(target, now).map(|(left, _)| left))
    }

    /// Returns why `target` is ejected, or `None` if it is not.
    pub fn ejected_because(&self, target: &TargetAddress, now: Instant) -> Option<EjectionReason> {
        let own = || {
            self.is_ejected_here(target, now)
                .then(|| target.ejection_reason())
        };
        self.fleet_ejection(target, now)
            .map(|(_, reason)| reason)
            .or_else(own)
    }
}

fn millis(time: Duration) -> u64 {
    time.as_millis() as u64
}
