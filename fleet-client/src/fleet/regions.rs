//! Determines, from this agent's view, whether other regions could serve a backend's requests.

use std::time::Duration;

use breaker_core::{
    BackendName, Steering, Timestamp,
    health::{Leaving, Standby},
};

use crate::fleet::control::Control;

/// How long a decision that rejects requests stays valid once the control plane stops responding.
/// It is short because the agent would otherwise keep rejecting requests after the backend has
/// recovered.
const REFUSED_FOR: Duration = Duration::from_secs(2);

/// The latency, in seconds, assumed for a region that has not responded to this agent yet. The
/// region may be on another continent.
const UNKNOWN_LATENCY: f64 = 0.2;

/// Other regions count as able to take all of a backend's requests if they have capacity for at
/// least this share of the requests. The value is slightly below 1 to allow for rounding.
const ALL_FIT: f64 = 0.99;

impl Control {
    /// Returns whether the backend `name` has no alternative, meaning that no other region of its
    /// service can take its requests. Regions that `steering` marks as drained are not
    /// alternatives.
    pub(super) fn is_alone(
        &self,
        name: &BackendName,
        steering: Option<&Steering>,
        now: Timestamp,
    ) -> bool {
        let table = self.table.load();
        let Some(service) = table.services.get(name.service()) else {
            return true;
        };
        let queue = |name: &BackendName| {
            self.backends
                .get(name)
                .map(|backend_state| backend_state.queue())
        };
        let mut leaving = Leaving::default();
        leaving.queue = queue(name).unwrap_or_default();
        leaving.is_slow =
            leaving.queue.is_slow() || self.backends.get(name).is_some_and(|w| w.is_slow(now));
        let rule = service.region(name).map(|own| own.shared.stance.load());
        leaving.has_moved = leaving.is_slow || rule.is_some_and(|rule| rule.admission(now) < 1.0);
        let mut others = service.regions.iter().filter(|other| other.name != *name);
        others.all(|other| {
            let mut queue = queue(&other.name).unwrap_or_default();
            if queue.latency <= 0.0 {
                queue.latency = UNKNOWN_LATENCY;
            }
            let is_drained = steering.is_some_and(|s| s.is_drained(other.name.region(), now));
            let is_failing = self
                .backends
                .get(&other.name)
                .is_some_and(|backend_state| backend_state.local.is_failing(now));
            let mut standby = Standby::new(
                other
                    .availability(now)
                    .failing(is_failing)
                    .drained(is_drained),
                queue,
            );
            standby.is_metered = other.shared.stance.load().throttle().is_some();
            standby.room(&leaving) <= 0.0
        })
    }

    /// Returns the time, in seconds, that a request spends at the slowest region of the service,
    /// leaving out the backend `name`.
    pub(super) fn stay_elsewhere(&self, name: &BackendName) -> f64 {
        let table = self.table.load();
        let service = table.services.get(name.service());
        let others = service
            .iter()
            .flat_map(|s| &s.regions)
            .filter(|other| other.name != *name);
        let others = others.filter_map(|other| self.backends.get(&other.name));
        others.map(|other| other.queue().stay).fold(0.0, f64::max)
    }

    /// Returns whether the control plane is disconnected or not responding.
    pub(super) fn is_silent(&self) -> bool {
        self.link.is_none() || self.is_unanswered
    }

    /// Returns whether, according to the failover plan, other regions have the capacity to take all
    /// of this backend's requests. Regions that currently reject some requests do not count.
    pub(super) fn fits_elsewhere(&self, name: &BackendName, now: Timestamp) -> bool {
        let table = self.table.load();
        let Some(service) = table.services.get(name.service()) else {
            return false;
        };
        let routing = service.way.load();
        routing.plan().is_none_or(|(bands, is_fresh)| {
            let regions = service.regions.iter().zip(bands.regions());
            let others = regions.filter(|(other, _)| {
                other.name != *name && other.shared.stance.load().share(now, is_fresh) >= 1.0
            });
            others
                .map(|(_, band)| band.share + band.headroom)
                .sum::<f64>()
                >= ALL_FIT
        })
    }

    /// Returns how long the control plane's decisions about `service` stay valid without
    /// confirmation. The time is shorter if those decisions reject requests while the control plane
    /// is not responding.
    pub(super) fn valid_for(&self, service: &str) -> Duration {
        if self.refusing.contains(service) {
            self.valid_for.min(REFUSED_FOR)
        } else {
            self.valid_for
        }
    }

    /// Records that the control plane is responding again.
    pub(super) fn answered(&mut self) {
        self.is_unanswered = false;
        self.refusing.clear();
    }

    /// Returns whether a decision from the control plane has caused this agent to reject requests
    /// within the last `REFUSED_FOR`.
    pub(super) fn is_refusing(&self, now: Timestamp) -> bool {
        self.refused_at
            .is_some_and(|at| now.since(at) < REFUSED_FOR)
    }

    /// Records whether a decision is causing this backend's requests to be rejected, so that the
    /// decision expires sooner if the control plane is silent.
    pub(super) fn note_refusing(&mut self, name: &BackendName, is_alone: bool, now: Timestamp) {
        let Some(held) = self.decisions.get(name.as_str()) else {
            return;
        };
        let is_shut = held
            .decision
            .for_pop(&self.identity.pop)
            .circuit(now)
            .admission(now)
            <= 0.0;
        let is_limited = self
            .backends
            .get(name)
            .is_some_and(|state| state.backend.shared.stall.held() > 0);
        if !is_limited && held.decision.throttle.is_none() && !(is_shut && is_alone) {
            return;
        }
        self.refused_at = Some(now);
        if self.is_silent()
            && let Some((service, _)) = self.services.get_key_value(name.service())
        {
            self.refusing.insert(service.clone());
        }
    }
}
