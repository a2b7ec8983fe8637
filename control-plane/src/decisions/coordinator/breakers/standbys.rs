//! Estimates whether a service's other regions could take over a backend's traffic, and how much
//! spare capacity they have.

use breaker_core::{
    BackendName, Breaker, TripReason,
    health::{Availability, Leaving, Standby},
    queue::{Elsewhere, QueueState},
    steering::FailoverMode,
};
use fleet_config::model::{Backend, Service};

use crate::{
    decisions::coordinator::{Coordinator, endpoint_health::is_all_unhealthy, policy},
    state::config::ActiveConfig,
};

/// A summary of whether a service's other regions could take over one backend's traffic.
#[derive(Debug, Clone, Copy)]
pub(super) struct Others {
    /// Whether the other regions lack the capacity to take over the backend's traffic.
    pub(super) is_alone: bool,
    /// The value that `is_alone` would have once the backend's breaker had opened for slow calls.
    /// A region must then also be clearly faster than the backend.
    pub(super) is_alone_if_slow: bool,
    /// Whether another region responds and may take at least a part of the backend's traffic.
    pub(super) has_standby: bool,
    pub(super) elsewhere: Elsewhere,
}

impl Coordinator {
    /// Summarises whether the service's other regions could take over the traffic of the backend
    /// `name`, based on their last evaluations.
    pub(super) fn others(
        &self,
        fleet: &ActiveConfig,
        name: &BackendName,
        breaker: &Breaker,
    ) -> Others {
        let service = fleet.backend(name).map(|(service, _)| service);
        let regions = service.iter().flat_map(|service| service.backends.values());
        let others = regions.filter(|other| other.name != *name);
        let board = self.ctx.snapshots();
        let own = self.queue(name);
        let evidence = board
            .get(name)
            .and_then(|seen| seen.evidence.as_ref().map(|e| e.rule));
        let mut leaving = Leaving::default();
        leaving.queue = own;
        leaving.has_moved = !breaker.is_steady();
        leaving.is_slow = if breaker.is_steady() {
            evidence == Some(TripReason::SlowCallRate)
        } else {
            breaker.slow
        };
        let seen = board.services.get(name.service());
        let is_manual = service
            .and_then(|service| service.failover)
            .is_some_and(|failover| failover.mode == FailoverMode::Manual);
        let standby = |other: &Backend, leaving: &Leaving| {
            let is_full = leaving.has_moved
                && self
                    .ctx
                    .proxy_outcomes()
                    .is_full(&other.name, self.ctx.clock().now());
            let mut standby = Standby::new(
                self.availability(fleet, &other.name).full(is_full),
                self.queue(&other.name),
            );
            standby.is_metered = board
                .get(&other.name)
                .is_some_and(|seen| seen.breaker.throttle.is_some());
            let from = name.region();
            let to = other.name.region();
            standby.is_allowed = if is_manual {
                seen.as_ref()
                    .is_some_and(|seen| seen.steering.has_approved(from, to))
            } else {
                fleet.file.pops.values().any(|pop| {
                    [from, to].iter().all(|wanted| {
                        pop.region_order
                            .iter()
                            .any(|region| region.as_str() == *wanted)
                    })
                })
            };
            standby.capacity = self.room(service, other);
            standby
        };
        let demand = seen
            .as_ref()
            .map_or(0.0, |seen| seen.figures.demand().total());
        let is_alone = |leaving: &Leaving| {
            let standbys = others.clone().map(|other| standby(other, leaving));
            let room: f64 = standbys.map(|standby| standby.room(leaving)).sum();
            room <= 0.0 || room < demand
        };
        let has_standby = others
            .clone()
            .any(|other| standby(other, &leaving).takes_some());
        let mut if_slow = leaving;
        if_slow.is_slow = true;
        if_slow.has_moved = true;
        let mut elsewhere = Elsewhere::default();
        elsewhere.patience = others
            .clone()
            .find_map(|other| self.queue(&other.name).patience);
        elsewhere.stay = others
            .clone()
            .map(|other| self.queue(&other.name).stay)
            .fold(0.0, f64::max);
        if let Some(service) = service.filter(|_| own.is_slow()) {
            self.find_room(fleet, service, name, breaker, &mut elsewhere);
        }
        let mut seen = others.clone().filter_map(|other| board.get(&other.name));
        elsewhere.sends_callers = seen.any(|seen| !seen.breaker.is_unrestricted());
        Others {
            is_alone: is_alone(&leaving),
            is_alone_if_slow: is_alone(&if_slow),
            has_standby,
            elsewhere,
        }
    }

    /// Adds up the spare capacity that the service's other regions have for the traffic of the
    /// backend `name`, and stores it in `elsewhere`. A region counts only if it admits all requests
    /// and every agent that uses the backend can fail over to that region.
    fn find_room(
        &self,
        fleet: &ActiveConfig,
        service: &Service,
        name: &BackendName,
        breaker: &Breaker,
        elsewhere: &mut Elsewhere,
    ) {
        let services = fleet.file.services.get_key_value(name.service());
        let is_automatic = service.failover.unwrap_or_default().mode == FailoverMode::Automatic;
        let Some((service_name, _)) = services.filter(|_| is_automatic) else {
            return;
        };
        let mut orders = fleet.orders(service_name);
        orders.retain(|order| order.iter().any(|region| region.as_str() == name.region()));
        let moved = self.queue(name).wanted * breaker.throttle.map_or(0.0, |t| 1.0 - t.admission);
        let mut least = f64::INFINITY;
        for (region, other) in &service.backends {
            let availability = self.availability(fleet, &other.name);
            let takes = availability.admission() >= 1.0 && availability.can_serve();
            if other.name != *name && takes && orders.iter().all(|order| order.contains(region)) {
                let queue = self.queue(&other.name);
                let used = (queue.wanted - moved).max(0.0);
                elsewhere.room +=
                    (self.room(Some(service), other).min(queue.room()) - used).max(0.0);
                least = least.min(queue.queued());
            }
        }
        elsewhere.excess = if least.is_finite() { least } else { 0.0 };
    }

    pub(crate) fn queue(&self, name: &BackendName) -> QueueState {
        self.memory.get(name).map(|m| m.queue).unwrap_or_default()
    }

    /// Returns a backend's availability: the share of requests that its breaker admits, and whether
    /// it is drained or unhealthy. The result is based on the backend's last evaluation. A backend
    /// that has not been evaluated yet counts as healthy.
    fn availability(&self, fleet: &ActiveConfig, name: &BackendName) -> Availability {
        let board = self.ctx.snapshots();
        let now = self.ctx.clock().now();
        let judged = board.get(name).map(|seen| {
            let evidence = seen.evidence.as_ref();
            Availability::of(&seen.breaker, evidence, policy(fleet, name), now)
        });
        let service = board.services.get(name.service());
        let drained = service.is_some_and(|seen| seen.steering.is_drained(name.region(), now));
        let health = self.memory.get(name).and_then(|m| m.health.as_ref());
        judged
            .unwrap_or(Availability::admitting(1.0))
            .drained(drained)
            .unhealthy(is_all_unhealthy(fleet, name, health, None))
    }

    /// Returns the highest total request rate, per second, that a region may reach by taking over
    /// other regions' traffic. The result is infinite if the region's capacity is unknown.
    fn room(&self, service: Option<&Service>, backend: &Backend) -> f64 {
        let failover = service.and_then(|service| service.failover);
        let utilization = failover.unwrap_or_default().target_utilization;
        let capacity = self.ctx.shared_resources().capacity(backend);
        capacity.map_or(f64::INFINITY, |all| utilization * all)
    }
}
