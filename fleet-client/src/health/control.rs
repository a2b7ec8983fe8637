//! Health checks on the control side: stores findings and updates the endpoints that requests
//! use.

use std::collections::BTreeSet;

use breaker_core::{BackendName, Timestamp, probing::RiseFall};
use rampmeter_api::v1;

use super::{Unhealthy, findings::ProbeTarget};
use crate::{clock, config::configuration::ConfigSource, fleet::control::Control};

impl Control {
    /// The configuration changed.
    pub(crate) fn configure_probes(&mut self, now: Timestamp) {
        let table = self.table.load();
        if let Some(config) = &table.config {
            let by_file = self.source == ConfigSource::File;
            self.probing.configure(config.clone(), by_file, now);
        }
        // Includes backends whose check was removed.
        let backends: Vec<_> = self.backends.keys().cloned().collect();
        backends.iter().for_each(|name| self.apply_health(name));
        self.look_for_unchecked();
    }

    /// A stream is up, or ended.
    pub(crate) fn connect_probes(&mut self, up: bool, now: Timestamp) {
        self.probing.connected(up, now);
        self.apply_all_health();
    }

    /// Applies the fleet's findings.
    pub(crate) fn take_health(&mut self, health: &[v1::BackendHealth]) {
        for health in health {
            if let Some(backend) = self.probing.take_fleet(health, &self.identity.pop) {
                self.apply_health(&backend);
            }
        }
    }

    /// One of our own probes ended.
    pub fn probed(
        &mut self,
        target: &ProbeTarget,
        limits: RiseFall,
        answer: Result<(), String>,
        now: Timestamp,
    ) {
        let why = answer.as_ref().err().cloned().unwrap_or_default();
        if let Some(backend_state) = self.backends.get(&target.backend) {
            let addresses = &backend_state.backend.shared.addresses;
            match answer {
                Ok(()) => addresses.passed(&target.endpoint, clock::instant()),
                Err(_) => addresses.check_failed(&target.endpoint),
            }
        }
        if self.probing.probed(target, limits, answer, now) {
            let ProbeTarget { backend, endpoint } = target;
            match why.is_empty() {
                true => tracing::info!(%backend, endpoint, "health checks succeed again"),
                false => tracing::warn!(%backend, endpoint, why, "health checks fail"),
            }
            self.apply_health(backend);
        }
    }

    /// Updates whether this agent probes alone, and which endpoints requests found dead.
    /// Returns endpoints to probe before their turn.
    pub fn look_at_probes(&mut self, now: Timestamp) -> Vec<ProbeTarget> {
        if self.probing.look(now) {
            self.apply_all_health();
        }
        let (mut ejected, mut sooner) = (BTreeSet::new(), Vec::new());
        for backend in &*self.probing.checked() {
            let Some(backend_state) = self.backends.get(backend) else {
                continue;
            };
            let addresses = &backend_state.backend.shared.addresses;
            let target = |endpoint| ProbeTarget {
                backend: backend.clone(),
                endpoint,
            };
            sooner.extend(addresses.take_refused().into_iter().map(target));
            ejected.extend(addresses.ejected(clock::instant()).into_iter().map(target));
        }
        sooner.extend(ejected.iter().cloned());
        sooner.retain(|target| self.probing.is_ours(target));
        self.probing.eject(ejected);
        self.look_for_unchecked();
        sooner
    }

    /// Updates which new endpoints this agent probes itself. One that was found unhealthy is left
    /// to its probers.
    fn look_for_unchecked(&mut self) {
        let mut unchecked = BTreeSet::new();
        for backend in &*self.probing.checked() {
            let Some(backend_state) = self.backends.get(backend) else {
                continue;
            };
            let addresses = &backend_state.backend.shared.addresses;
            let mut endpoints = addresses.unchecked();
            endpoints.retain(|endpoint| !addresses.unhealthy().0.contains(endpoint));
            unchecked.extend(endpoints.into_iter().map(|endpoint| ProbeTarget {
                backend: backend.clone(),
                endpoint,
            }));
        }
        self.probing.set_unchecked(unchecked);
    }

    fn apply_all_health(&mut self) {
        for backend in &*self.probing.checked() {
            self.apply_health(backend);
        }
    }

    /// Excludes unhealthy endpoints from requests. If all are unhealthy, other regions are
    /// preferred.
    pub(crate) fn apply_health(&mut self, backend: &BackendName) {
        let Some(backend_state) = self.backends.get(backend) else {
            return;
        };
        let unhealthy = self.probing.unhealthy(backend);
        let shared = &backend_state.backend.shared;
        for endpoint in shared.addresses.unhealthy().0.difference(&unhealthy) {
            shared.addresses.passed(endpoint, clock::instant());
        }
        let targets = shared.addresses.undrained();
        let mut endpoints = targets.iter().map(|target| target.endpoint.to_string());
        let all = targets.is_empty()
            || (!unhealthy.is_empty() && endpoints.all(|endpoint| unhealthy.contains(&endpoint)));
        if shared.avoid.set_unhealthy(all) {
            match all {
                true if targets.is_empty() => tracing::warn!(%backend, "it has no ready endpoint"),
                true => tracing::warn!(%backend, "every endpoint is unhealthy"),
                false => tracing::info!(%backend, "an endpoint is healthy again"),
            }
        }
        shared.addresses.set_unhealthy(Unhealthy(unhealthy));
    }
}
