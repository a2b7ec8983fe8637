//! Gives [`fleet_rules::alternatives`] this replica's view of a service's regions, as of their last
//! evaluations.

use std::collections::BTreeMap;

use fleet_config::model::{Backend, Service};
use fleet_rules::{
    BackendName, Breaker, TripReason,
    alternatives::{Alternatives, ServiceRegions, alternatives},
    health::{Availability, Leaving, Standby},
    plan::RegionOrder,
    steering::{FailoverMode, Steering},
};

use super::{DecisionContext, health_checks, write_regions};
use crate::state::config::{self, ActiveConfig};

/// Returns what the other regions of its service could do for the backend `name`. `breaker` is the
/// backend's real breaker, or a simulated one.
pub(crate) fn of(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    name: &BackendName,
    breaker: &Breaker,
) -> Alternatives {
    let found = for_movable_requests(ctx, fleet, name, breaker);
    let service = fleet.file.services.get(name.service());
    match service.filter(|_| write_regions::is_write_region(ctx, fleet, name)) {
        Some(service) => found.of_write_region(service.interchangeable_unasked()),
        None => found,
    }
}

/// Like [`of`], but for the requests that may leave a write region.
pub(crate) fn for_movable_requests(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    name: &BackendName,
    breaker: &Breaker,
) -> Alternatives {
    let service = fleet.file.services.get_key_value(name.service());
    let Some((service_name, service)) = service.filter(|(_, service)| service.backends.len() > 1)
    else {
        return Alternatives::default();
    };
    let snapshots = &ctx.snapshots;
    let seen = snapshots.services.get(name.service()).unwrap_or_default();
    let settings = config::settings(service);
    let is_manual = settings.mode == FailoverMode::Manual;

    let regions = service.backends.iter().map(|(region, backend)| {
        let standby = standby(ctx, fleet, service, backend, &seen.steering);
        (region.clone(), standby)
    });
    let regions = BTreeMap::from_iter(regions);
    let leaving = leaving(ctx, name, breaker);
    let among = |needs_approval: bool| {
        let demand = fleet.orders(service_name).into_iter().map(|order| {
            let rate = seen.figures.origins.get(&order).map_or(0.0, |d| d.total());
            if needs_approval {
                (approved(&order, name.region(), &seen.steering), rate)
            } else {
                (order, rate)
            }
        });
        let regions = ServiceRegions::new(regions.clone(), demand, settings.target_utilization);
        alternatives(name.region(), &leaving, &regions)
    };
    let mut found = among(is_manual);
    if is_manual {
        found.has_waiting_standby = among(false).has_standby;
        // Such a plan has no headroom, so agents cannot move the requests that a throttle rejects.
        found.overflow = 0.0;
        found.elsewhere.room = 0.0;
    }
    let backends = service.backends.values();
    found.elsewhere.sends_callers = backends
        .filter(|other| other.name != *name)
        .filter_map(|other| snapshots.get(&other.name))
        .any(|other| !other.breaker.is_unrestricted());
    found
}

fn leaving(ctx: &DecisionContext, name: &BackendName, breaker: &Breaker) -> Leaving {
    let seen = ctx.snapshots.get(name);
    let rule = seen.and_then(|seen| seen.evidence.as_ref().map(|evidence| evidence.rule));
    let mut leaving = Leaving::default();
    leaving.queue = ctx.snapshots.queue(name);
    leaving.has_moved = !breaker.is_steady();
    leaving.is_slow = if leaving.has_moved {
        breaker.slow
    } else {
        rule == Some(TripReason::SlowCallRate)
    };
    leaving
}

/// Describes one region as a failover target. A region that has not been evaluated yet counts as
/// healthy.
fn standby(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    service: &Service,
    backend: &Backend,
    steering: &Steering,
) -> Standby {
    let name = &backend.name;
    let now = ctx.clock.now();
    let seen = ctx.snapshots.get(name);
    let availability = seen.as_ref().map_or(Availability::admitting(1.0), |seen| {
        let checks = health_checks::unhealthy(&fleet.file, name, &seen.figures);
        let is_unhealthy = health_checks::is_hopeless(&fleet.file, name, &checks, None);
        Availability::of(&seen.breaker, seen.evidence.as_ref(), &service.breaker, now)
            .unhealthy(is_unhealthy || ctx.standbys.is_unreachable(name))
    });
    let availability = availability
        .drained(steering.is_drained(name.region(), now))
        .full(ctx.proxy_outcomes.is_full(name, now));
    let mut standby = Standby::new(availability, ctx.snapshots.queue(name));
    standby.is_throttled = seen.is_some_and(|seen| seen.breaker.throttle.is_some());
    let resources = &ctx.shared_resources;
    let by_load = resources.load_limit(name).map(|limit| limit.rate);
    let limits = resources.capacity(backend).into_iter().chain(by_load);
    standby.capacity = limits.fold(f64::INFINITY, f64::min);
    standby
}

/// Reduces a region order to `own` and the regions that the active plan uses. In failover mode
/// `manual`, any other region needs an operator's approval.
fn approved(order: &RegionOrder, own: &str, steering: &Steering) -> RegionOrder {
    let origin = steering
        .plan
        .as_ref()
        .and_then(|plan| plan.origins.get(order));
    let is_used = |at: usize| origin.and_then(|origin| origin.shares.get(at)) > Some(&0.0);
    let regions = order.iter().enumerate();
    regions
        .filter(|(at, region)| region.as_str() == own || is_used(*at))
        .map(|(_, region)| region.clone())
        .collect()
}
