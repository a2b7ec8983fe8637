//! Handles addresses that are added to a backend that already has others. A new address must first
//! pass a health check, if one is configured, and then gets gradually more traffic (slow start).

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use fleet_rules::endpoints::cost::SLOW_START;

use super::{Addresses, TargetAddress, take};
use crate::clock;

/// The warm-up state of a new address. The default value describes an established address.
#[derive(Debug, Default)]
pub(super) struct Newcomer {
    /// Whether the address has yet to pass its first health check.
    unchecked: AtomicBool,
    /// The end of the slow start, in milliseconds after [`Addresses::start`].
    warm_ms: AtomicU64,
    /// The time until which the address counts as restarted, on the same clock.
    restarted_until_ms: AtomicU64,
}

impl Newcomer {
    fn new(unchecked: bool, warm_ms: u64) -> Self {
        Self {
            unchecked: unchecked.into(),
            warm_ms: warm_ms.into(),
            restarted_until_ms: 0.into(),
        }
    }

    /// Returns the warm-up state for an address that DNS has just returned. `earlier` is an
    /// existing entry for the same DNS name.
    ///
    /// If the name was unresolved until now, the address inherits that entry's state. Otherwise the
    /// address is an addition, and its traffic ramps up gradually (slow start). If `is_checked` is
    /// set, it must first pass a health check.
    pub(super) fn after(earlier: &TargetAddress, now: Duration, is_checked: bool) -> Self {
        match earlier.address {
            None => Self::new(
                earlier.is_unchecked(),
                earlier.newcomer.warm_ms.load(Relaxed),
            ),
            Some(_) => Self::new(is_checked || earlier.is_unchecked(), warm_ms(now)),
        }
    }
}

impl TargetAddress {
    /// Returns whether this address is waiting for its first health check.
    pub fn is_unchecked(&self) -> bool {
        self.newcomer.unchecked.load(Relaxed)
    }

    /// Withholds traffic from this address until it passes a health check.
    pub fn await_check(&self) {
        self.newcomer.unchecked.store(true, Relaxed);
    }

    /// Returns whether the address has only just been added or restarted, and may therefore be cold.
    pub(crate) fn is_new(&self, now: Duration) -> bool {
        let restarted_until = Duration::from_millis(self.newcomer.restarted_until_ms.load(Relaxed));
        now < restarted_until || !self.slow_start_left(now).is_zero()
    }

    /// Records that the process at this address may have been replaced.
    pub(super) fn note_restart(&self, now: Duration) {
        self.newcomer
            .restarted_until_ms
            .store(warm_ms(now), Relaxed);
    }

    /// Returns the remaining slow-start time, or zero if slow start is over. `now` must come from
    /// [`Addresses::since_start`].
    pub fn slow_start_left(&self, now: Duration) -> Duration {
        Duration::from_millis(self.newcomer.warm_ms.load(Relaxed)).saturating_sub(now)
    }
}

impl Addresses {
    /// Sets whether new endpoints must pass a health check. If not, those that wait for one get traffic.
    pub(crate) fn set_health_check(&self, has_one: bool) {
        self.has_health_check.store(has_one, Relaxed);
        if !has_one {
            let now = clock::instant();
            self.targets().iter().for_each(|t| self.admit(t, now));
            let absent = self.absent.lock();
            absent.iter().for_each(|(t, _)| self.admit(t, now));
        }
    }

    /// Returns the endpoints that are waiting for their first health check.
    pub(crate) fn unchecked(&self) -> Vec<String> {
        self.those(TargetAddress::is_unchecked)
    }

    /// Returns the warm-up state for an endpoint that was added by configuration or discovery.
    /// `has_siblings` means that some of the previous endpoints remain. If none remain, the warm-up
    /// is skipped, because nothing else could serve requests meanwhile.
    pub(super) fn newcomer(&self, has_siblings: bool, is_checked: bool, now: Instant) -> Newcomer {
        let unchecked = is_checked && self.has_health_check.load(Relaxed);
        if has_siblings {
            Newcomer::new(unchecked, warm_ms(self.since_start(now)))
        } else {
            Newcomer::default()
        }
    }

    /// Begins the slow start of an address that was waiting for its first health check.
    pub(super) fn admit(&self, target: &TargetAddress, now: Instant) {
        if take(&target.newcomer.unchecked) {
            let warm_ms = warm_ms(self.since_start(now));
            target.newcomer.warm_ms.store(warm_ms, Relaxed);
            self.changed();
            let endpoint = &target.endpoint;
            let address = target.address;
            tracing::info!(%endpoint, ?address, "new endpoint begins its slow start");
        }
    }
}

/// Returns the end of a slow start that begins at `now`, in milliseconds.
fn warm_ms(now: Duration) -> u64 {
    (now + SLOW_START).as_millis() as u64
}
