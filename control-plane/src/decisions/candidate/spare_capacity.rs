//! Estimates how much of a backend's traffic other regions could take over. This is used to
//! simulate the backend's breaker opening under a candidate (proposed) configuration.

use breaker_core::{BackendName, Timestamp};

use crate::{decisions::DecisionContext, state::config::ActiveConfig};

/// Returns how many requests per second the service's other regions could take over from the
/// backend `name`, on top of their own traffic. The result is infinite if a region's capacity is
/// unknown.
pub(crate) fn room(
    ctx: &dyn DecisionContext,
    fleet: &ActiveConfig,
    name: &BackendName,
    now: Timestamp,
) -> f64 {
    let Some(service) = fleet.file.services.get(name.service()) else {
        return 0.0;
    };
    let of_service = ctx
        .snapshots()
        .services
        .get(name.service())
        .unwrap_or_default();
    let others = service
        .backends
        .values()
        .filter(|other| other.name != *name);
    let rooms = others.map(|other| {
        let seen = ctx.snapshots().get(&other.name);
        let admission = seen.as_ref().map_or(1.0, |seen| {
            seen.breaker.admission(&service.breaker, None, now)
        });
        let origins = of_service.figures.origins.iter();
        let own = origins.filter(|(order, _)| {
            order
                .first()
                .is_some_and(|first| first.as_str() == other.name.region())
        });
        let load = own.map(|(_, demand)| demand.total()).sum();
        let utilization = service.failover.unwrap_or_default().target_utilization;
        let fills = ctx
            .shared_resources()
            .capacity(other)
            .map(|capacity| capacity * utilization);
        room_in(fills, admission, load)
    });
    rooms.sum()
}

/// Returns one region's spare capacity in requests per second. `fills` is the highest total request
/// rate that the region may reach through failover. `admission` is the share of requests that its
/// breaker admits, and `load` is its own traffic.
fn room_in(fills: Option<f64>, admission: f64, load: f64) -> f64 {
    match fills {
        _ if admission <= 0.0 => 0.0,
        None => f64::INFINITY,
        Some(fills) => (fills * admission - load).max(0.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_region_has_room_up_to_what_it_fills_and_none_while_it_is_closed_off() {
        assert_eq!(room_in(Some(320.0), 1.0, 200.0), 120.0);
        assert_eq!(room_in(Some(320.0), 0.5, 100.0), 60.0, "it ramps");
        assert_eq!(room_in(Some(320.0), 1.0, 400.0), 0.0, "it is full");
        assert_eq!(room_in(Some(320.0), 0.0, 0.0), 0.0, "it is OPEN");
        assert_eq!(room_in(None, 1.0, 400.0), f64::INFINITY);
    }
}
