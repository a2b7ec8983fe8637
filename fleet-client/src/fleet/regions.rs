//! Whether a backend's callers could be served elsewhere, as this agent sees it.

use std::time::Duration;

use breaker_core::{
    BackendName, Steering, Timestamp,
    health::{Leaving, Standby},
};

use crate::fleet::control::Control;

/// A decision that refuses callers is stale once the control plane has been silent for this time:
/// nobody would end it.
const REFUSED_FOR: Duration = Duration::from_secs(2);

/// Seconds that a region is assumed to take until it has answered this agent: it may be on another
/// continent.
const UNKNOWN_LATENCY: f64 = 0.2;

/// The share of the requests that must fit into other regions, rounding aside.
const ALL_FIT: f64 = 0.99;

impl Control {
    /// Whether no other region of its service can serve, with the drains of `steering`.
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

    /// How long requests stay in the other regions of a backend's service, at most.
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

    /// Whether no control plane answers.
    pub(super) fn is_silent(&self) -> bool {
        self.link.is_none() || self.is_unanswered
    }

    /// Whether the plan has room for all requests in other regions that refuse none.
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

    /// The age at which decisions about a service are stale.
    pub(super) fn valid_for(&self, service: &str) -> Duration {
        match self.refusing.contains(service) {
            true => self.valid_for.min(REFUSED_FOR),
            false => self.valid_for,
        }
    }

    /// The control plane is not silent any more.
    pub(super) fn answered(&mut self) {
        self.is_unanswered = false;
        self.refusing.clear();
    }

    /// Whether a decision has refused callers lately.
    pub(super) fn is_refusing(&self, now: Timestamp) -> bool {
        self.refused_at
            .is_some_and(|at| now.since(at) < REFUSED_FOR)
    }

    /// Notes a service whose callers are refused by a decision.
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
