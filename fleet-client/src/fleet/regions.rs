//! Determines, from this agent's view, whether other regions could serve a backend's requests.

use std::time::Duration;

use breaker_core::{
    BackendName, Steering, Timestamp,
    alternatives::{Alternatives, ServiceRegions, alternatives},
    health::{Availability, Leaving, Standby},
    ids::RegionName,
};

use crate::fleet::control::Control;

/// How long a decision that rejects requests stays valid once the control plane stops responding.
/// It is short because the agent would otherwise keep rejecting requests after the backend has
/// recovered.
const REFUSED_FOR: Duration = Duration::from_secs(2);

/// The latency, in seconds, assumed for a region that has not responded to this agent yet. The
/// region may be on another continent.
const UNKNOWN_LATENCY: f64 = 0.2;

impl Control {
    /// Returns what the other regions of its service could do for the backend `name`. With
    /// `steering`, the result respects the service's drains and this agent's part of its failover
    /// plan.
    pub(super) fn alternatives(
        &self,
        name: &BackendName,
        steering: Option<&Steering>,
        now: Timestamp,
    ) -> Alternatives {
        let table = self.table.load();
        let service = table.services.get(name.service());
        let Some(service) = service.filter(|service| service.regions.len() > 1) else {
            return Alternatives::default();
        };
        let state = self.backends.get(name);
        let mut leaving = Leaving::default();
        leaving.queue = state.map(|state| state.queue()).unwrap_or_default();
        leaving.is_slow = leaving.queue.is_slow() || state.is_some_and(|state| state.is_slow(now));
        let rule = service.region(name).map(|own| own.shared.stance.load());
        leaving.has_moved = leaving.is_slow || rule.is_some_and(|rule| rule.admission(now) < 1.0);

        let routing = service.way.load();
        let plan = routing.plan().filter(|_| steering.is_some());
        let regions = service
            .regions
            .iter()
            .enumerate()
            .filter_map(|(at, backend)| {
                let region = RegionName::new(backend.name.region()).ok()?;
                let state = self.backends.get(&backend.name);
                let mut queue = state.map(|state| state.queue()).unwrap_or_default();
                if queue.latency <= 0.0 {
                    queue.latency = UNKNOWN_LATENCY;
                }
                let rule = backend.shared.stance.load();
                let is_planned = plan.is_some_and(|(_, is_fresh)| is_fresh);
                let availability = Availability::admitting(rule.share(now, is_planned))
                    .unhealthy(!backend.serves(now))
                    .failing(state.is_some_and(|state| state.local.is_failing(now)))
                    .drained(steering.is_some_and(|s| s.is_drained(region.as_str(), now)));
                let mut standby = Standby::new(availability, queue);
                standby.is_metered = rule.throttle().is_some();
                // The plan gives capacities as shares of this agent's demand, so that demand is 1.
                if let Some(band) = plan.and_then(|(bands, _)| bands.regions().get(at)) {
                    standby.capacity = band.share + band.headroom;
                }
                Some((region, standby))
            });
        let regions = Vec::from_iter(regions);
        let order = regions.iter().map(|(region, _)| region.clone()).collect();
        let regions = ServiceRegions::new(regions.into_iter().collect(), [(order, 1.0)], 1.0);
        alternatives(name.region(), &leaving, &regions)
    }

    /// Returns whether the control plane is disconnected or not responding.
    pub(super) fn is_silent(&self) -> bool {
        self.link.is_none() || self.is_unanswered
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
