//! Applies health check results to individual addresses.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Instant,
};

use super::{Addresses, TargetAddress};
use crate::clock;

impl TargetAddress {
    /// Returns whether this address fails its own health checks. Only addresses whose DNS name has
    /// several addresses are checked individually.
    pub fn is_failing(&self) -> bool {
        self.failing.load(Relaxed)
    }

    /// Returns whether this address has served a request since the last call.
    pub fn take_served(&self) -> bool {
        super::take(&self.served)
    }
}

impl Addresses {
    /// Returns how many addresses share the backend's requests, apart from brief ejections.
    pub(crate) fn in_use(&self) -> usize {
        let all = self.undrained();
        let healthy = all.iter().filter(|target| self.is_healthy(target));
        match (self.down(), healthy.count()) {
            (0, 0) => all.len(),
            (0, healthy) => healthy,
            (down, _) => all.len().saturating_sub(down).max(1),
        }
    }

    /// Returns how many addresses are not running. Unhealthy and ejected ones get no connections that
    /// could fail, so they count if a connection to any address has.
    pub(crate) fn down(&self) -> usize {
        let (all, now) = (self.undrained(), clock::instant());
        let is_down = |target: &TargetAddress| target.is_down.load(Relaxed);
        if !all.iter().any(|target| is_down(target)) {
            return 0;
        }
        let is_out =
            |target: &TargetAddress| !self.is_healthy(target) || self.is_ejected(target, now);
        all.iter()
            .filter(|target| is_down(target) || is_out(target))
            .count()
    }

    /// Records that `target` has responded.
    pub(super) fn note_running(&self, target: &TargetAddress) {
        if super::take(&target.is_down) {
            target.note_restart(self.since_start(clock::instant()));
        }
    }

    /// Returns whether health checks have marked neither `target` nor its endpoint as unhealthy.
    pub fn is_healthy(&self, target: &TargetAddress) -> bool {
        let unhealthy = self.unhealthy.load();
        !target.is_failing()
            && (unhealthy.0.is_empty() || !unhealthy.0.contains(&target.endpoint.to_string()))
    }

    /// Returns the addresses of an endpoint.
    pub fn of(&self, endpoint: &str) -> Vec<Arc<TargetAddress>> {
        let targets = self.targets.load();
        targets
            .iter()
            .filter(|t| t.endpoint.to_string() == endpoint)
            .cloned()
            .collect()
    }

    /// Records a passing health check of an endpoint. The result is ignored if the endpoint has
    /// several addresses, because it does not show that each of them is healthy.
    pub(crate) fn passed(&self, endpoint: &str, now: Instant) {
        if let [target] = &self.of(endpoint)[..] {
            self.address_passed(target, now);
        }
    }

    /// Records a failed health check for every address of an endpoint.
    pub(crate) fn check_failed(&self, endpoint: &str) {
        self.of(endpoint)
            .iter()
            .for_each(|target| target.check_failed());
    }

    /// Records that `target` passed a health check. A new address then starts to get traffic, and
    /// an ejected address may return to load balancing early.
    pub fn address_passed(&self, target: &TargetAddress, now: Instant) {
        self.note_running(target);
        self.admit(target, now);
        self.vouch_for(target, now);
    }

    /// Sets whether `target` fails its health checks, as reported by [`TargetAddress::is_failing`].
    /// Returns whether the value changed.
    pub fn set_failing(&self, target: &TargetAddress, is_failing: bool) -> bool {
        let changed = target.failing.swap(is_failing, Relaxed) != is_failing;
        if changed {
            self.changed();
        }
        changed
    }
}
