//! Addresses that join a backend which has others. They pass a health check first, if there is
//! one, and then start slowly.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use breaker_core::endpoints::cost::SLOW_START;

use super::{Addresses, TargetAddress, take};
use crate::clock;

/// How new an address is. The default is not new.
#[derive(Debug, Default)]
pub(super) struct Newcomer {
    /// It has not passed a health check yet.
    unchecked: AtomicBool,
    /// When its slow start ends, in milliseconds since [`Addresses::start`].
    warm_ms: AtomicU64,
}

impl Newcomer {
    fn new(unchecked: bool, warm_ms: u64) -> Self {
        Self {
            unchecked: unchecked.into(),
            warm_ms: warm_ms.into(),
        }
    }

    /// For an address that a name resolves to, after `earlier` of the same name. The first
    /// addresses of a name are as new as the name. Later ones start slowly; if
    /// `is_checked`, after a health check of their own.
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
    /// Whether it waits for its first health check.
    pub fn is_unchecked(&self) -> bool {
        self.newcomer.unchecked.load(Relaxed)
    }

    /// Makes it wait for a health check, as a new one does.
    pub fn await_check(&self) {
        self.newcomer.unchecked.store(true, Relaxed);
    }

    /// The rest of its slow start; zero if that is over. `now` is [`Addresses::since_start`].
    pub fn slow_start_left(&self, now: Duration) -> Duration {
        Duration::from_millis(self.newcomer.warm_ms.load(Relaxed)).saturating_sub(now)
    }
}

impl Addresses {
    /// Sets whether endpoints that are added from now on wait for a health check. Without one,
    /// none waits any longer.
    pub(crate) fn set_health_check(&self, has_one: bool) {
        self.has_health_check.store(has_one, Relaxed);
        if !has_one {
            let now = clock::instant();
            self.targets().iter().for_each(|t| self.admit(t, now));
            let absent = self
                .absent
                .lock()
                .unwrap_or_else(std::sync::PoisonError::into_inner);
            absent.iter().for_each(|(t, _)| self.admit(t, now));
        }
    }

    /// Endpoints that wait for their first health check.
    pub(crate) fn unchecked(&self) -> Vec<String> {
        self.those(TargetAddress::is_unchecked)
    }

    /// For an endpoint that a configuration or discovery adds. Without siblings from before, it must serve at
    /// once.
    pub(super) fn newcomer(&self, has_siblings: bool, is_checked: bool, now: Instant) -> Newcomer {
        let unchecked = is_checked && self.has_health_check.load(Relaxed);
        match has_siblings {
            true => Newcomer::new(unchecked, warm_ms(self.since_start(now))),
            false => Newcomer::default(),
        }
    }

    /// Begins the slow start of an address that waited for a health check.
    pub(super) fn admit(&self, target: &TargetAddress, now: Instant) {
        if take(&target.newcomer.unchecked) {
            let warm_ms = warm_ms(self.since_start(now));
            target.newcomer.warm_ms.store(warm_ms, Relaxed);
            self.changed();
            let (endpoint, address) = (&target.endpoint, target.address);
            tracing::info!(%endpoint, ?address, "a new endpoint begins its slow start");
        }
    }
}

/// When a slow start ends that begins now.
fn warm_ms(now: Duration) -> u64 {
    (now + SLOW_START).as_millis() as u64
}
