//! Handles addresses that are added to a backend that already has others. A new address must first
//! pass a health check, if one is configured, and then gets gradually more traffic (slow start).

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use breaker_core::endpoints::cost::SLOW_START;

use super::{Addresses, TargetAddress, take};
use crate::clock;

/// The warm-up state of a new address. The default value describes an established address.
#[derive(Debug, Default)]
pub(super) struct Newcomer {
    /// Whether the address has yet to pass its first health check.
    unchecked: AtomicBool,
    /// The time at which the address's slow start (the gradual ramp-up of its traffic) ends, in
    /// milliseconds after [`Addresses::start`].
    warm_ms: AtomicU64,
}

impl Newcomer {
    fn new(unchecked: bool, warm_ms: u64) -> Self {
        Self {
            unchecked: unchecked.into(),
            warm_ms: warm_ms.into(),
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

    /// Withholds traffic from this address until it passes a health check, as if the address were
    /// new.
    pub fn await_check(&self) {
        self.newcomer.unchecked.store(true, Relaxed);
    }

    /// Returns the remaining slow-start time, or zero if slow start is over. `now` must come from
    /// [`Addresses::since_start`].
    pub fn slow_start_left(&self, now: Duration) -> Duration {
        Duration::from_millis(self.newcomer.warm_ms.load(Relaxed)).saturating_sub(now)
    }
}

impl Addresses {
    /// Sets whether the service has a health check, which newly added endpoints must pass before
    /// they get traffic. If it has none, endpoints that are waiting for a check start getting
    /// traffic.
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

    /// Lets an address that was waiting for its first health check receive traffic, starting with a
    /// gradual ramp (slow start).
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

/// Returns the time, in milliseconds, at which a new address gets its full share of traffic if its
/// gradual ramp-up (slow start) begins at `now`.
fn warm_ms(now: Duration) -> u64 {
    (now + SLOW_START).as_millis() as u64
}
