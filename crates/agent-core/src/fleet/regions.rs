//! Determines, from this agent's view, whether other regions could serve a backend's requests.

use fleet_rules::{
    BackendName, Steering, Timestamp,
    alternatives::{Alternatives, ServiceRegions, alternatives},
    health::{Availability, Leaving, Standby},
    ids::RegionName,
    moves::Usable,
};

use crate::fleet::control::Control;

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
        // Such a plan leaves the other regions no room, although a move of the writes could use them.
        let is_confined = service.interchangeable().usable_regions(true, true) != Usable::All;
        let plan = routing
            .plan()
            .filter(|_| steering.is_some() && !is_confined);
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
                    .failing(state.is_some_and(|state| state.local.breaker.is_failing(now)))
                    .drained(steering.is_some_and(|s| s.is_drained(region.as_str(), now)));
                let mut standby = Standby::new(availability, queue);
                standby.is_throttled = rule.throttle().is_some();
                // The plan gives capacities as shares of this agent's demand, so that demand is 1.
                if let Some(band) = plan.and_then(|(bands, _)| bands.regions().get(at)) {
                    standby.capacity = band.share + band.headroom;
                }
                Some((region, standby))
            });
        let regions = Vec::from_iter(regions);
        let order = regions.iter().map(|(region, _)| region.clone()).collect();
        let regions = ServiceRegions::new(regions.into_iter().collect(), [(order, 1.0)], 1.0);
        let found = alternatives(name.region(), &leaving, &regions);
        if service.write_region().is_some_and(|one| one.name == *name) {
            found.of_write_region(service.interchangeable())
        } else {
            found
        }
    }
}
