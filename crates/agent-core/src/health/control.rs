//! Stores health check results in the background task, and updates which endpoints requests may
//! use.

use std::collections::BTreeSet;

use fleet_rules::{BackendName, Timestamp, probing::RiseFall};
use rampmeter_api::v1;

use super::{Unhealthy, findings::ProbeTarget};
use crate::{clock, config::configuration::ConfigSource, fleet::control::Control};

impl Control {
    /// Updates the health checks after a configuration change.
    pub(crate) fn configure_probes(&mut self, now: Timestamp) {
        let table = self.table.load();
        if let Some(config) = &table.config {
            let by_file = self.source == ConfigSource::File;
            self.probing.configure(config.clone(), by_file, now);
        }
        // Reapply endpoint health to every backend, so that a backend whose health check was
        // removed no longer has endpoints marked as unhealthy.
        let backends: Vec<_> = self.backends.keys().cloned().collect();
        backends.iter().for_each(|name| self.apply_health(name));
        self.find_unchecked();
    }

    /// Updates the health checks after the stream to the control plane was established (`up`) or
    /// closed.
    pub(crate) fn connect_probes(&mut self, up: bool, now: Timestamp) {
        self.probing.connected(up, now);
        self.apply_all_health();
    }

    /// Applies the health check results that the control plane has sent.
    pub(crate) fn take_health(&mut self, health: &[v1::BackendHealth]) {
        for health in health {
            if let Some(backend) = self.probing.take_fleet(health, &self.identity.pop) {
                self.apply_health(&backend);
            }
        }
    }

    /// Records the result of a health check that this agent ran.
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
            if why.is_empty() {
                tracing::info!(%backend, endpoint, "endpoint passes its health checks again");
            } else {
                tracing::warn!(%backend, endpoint, why, "endpoint fails its health checks");
            }
            self.apply_health(backend);
        }
    }

    /// Updates which endpoints this agent health-checks in addition to those that the control plane
    /// has assigned to it. An agent that has lost the control plane checks every endpoint. A
    /// connected agent adds the endpoints at which its requests have failed. Returns the endpoints
    /// to check ahead of schedule.
    pub fn check_probes(&mut self, now: Timestamp) -> Vec<ProbeTarget> {
        if self.probing.check(now) {
            self.apply_all_health();
        }
        let mut ejected = BTreeSet::new();
        let mut sooner = Vec::new();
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
        self.find_unchecked();
        sooner
    }

    /// Updates the set of new endpoints that await their first health check, which this agent runs
    /// itself. An endpoint that is already known to be unhealthy is left to the agents assigned to
    /// check it.
    fn find_unchecked(&mut self) {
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

    /// Stops sending requests to the backend's unhealthy endpoints. If all of its endpoints are
    /// unhealthy, requests prefer other regions.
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
            shared.queue.wake_all();
            if !all {
                tracing::info!(%backend, "an endpoint is healthy again in this backend");
            } else if targets.is_empty() {
                tracing::warn!(%backend, "backend has no ready endpoint");
            } else {
                tracing::warn!(%backend, "every endpoint is unhealthy in this backend");
            }
        }
        shared.addresses.set_unhealthy(Unhealthy(unhealthy));
    }
}
