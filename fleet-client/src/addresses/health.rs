//! Applies health checks to single addresses.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Instant,
};

use super::{Addresses, TargetAddress};

impl TargetAddress {
    /// Whether it is one of several addresses of its name, and fails its own health checks.
    pub fn is_failing(&self) -> bool {
        self.failing.load(Relaxed)
    }
}

impl Addresses {
    /// The addresses of an endpoint.
    pub fn of(&self, endpoint: &str) -> Vec<Arc<TargetAddress>> {
        let targets = self.targets.load();
        targets
            .iter()
            .filter(|t| t.endpoint.to_string() == endpoint)
            .cloned()
            .collect()
    }

    /// A health check of an endpoint passed. That says nothing of each of several addresses.
    pub(crate) fn passed(&self, endpoint: &str, now: Instant) {
        if let [target] = &self.of(endpoint)[..] {
            self.address_passed(target, now);
        }
    }

    /// A health check of an endpoint failed, at all its addresses.
    pub(crate) fn check_failed(&self, endpoint: &str) {
        self.of(endpoint)
            .iter()
            .for_each(|target| target.check_failed());
    }

    /// A health check of one address passed.
    pub fn address_passed(&self, target: &TargetAddress, now: Instant) {
        self.admit(target, now);
        self.vouch_for(target, now);
    }

    /// Sets [`TargetAddress::is_failing`]. Returns whether that changed.
    pub fn set_failing(&self, target: &TargetAddress, is_failing: bool) -> bool {
        let changed = target.failing.swap(is_failing, Relaxed) != is_failing;
        if changed {
            self.changed();
        }
        changed
    }
}
