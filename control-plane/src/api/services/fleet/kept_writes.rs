//! Explains why requests stay with a slow or full backend although another region has room.

use breaker_core::{BackendName, Breaker, BreakerPolicy, Mode, breaker::StateName};
use rampmeter_api::v1::DiversionReason;

use crate::{
    aggregation::AggregationContext,
    decisions::alternatives,
    plane::Plane,
    state::{StateContext, config::ActiveConfig},
};

/// Returns a sentence with a leading space, or an empty string if `failover.interchangeable` keeps no
/// request from a better region.
pub(super) fn sentence(
    plane: &Plane,
    fleet: &ActiveConfig,
    name: &BackendName,
    (breaker, policy): (&Breaker, &BreakerPolicy),
    is_slow: bool,
) -> String {
    let others = alternatives::of(plane, fleet, name, breaker);
    let has_room = others.has_standby && others.absorbed.max(others.overflow) > 0.0;
    let is_in_use =
        breaker.mode(policy) == Mode::Enforce && breaker.fleet.state() == StateName::Closed;
    let setting = others.interchangeable.filter(|one| one.keeps_writes());
    let Some(setting) = setting.filter(|_| has_room && is_in_use) else {
        return String::new();
    };
    let harm = if is_holding_back(plane, name) {
        "wait or are rejected"
    } else if is_slow {
        "stay with the slow backend"
    } else {
        return String::new();
    };
    if setting.moves_whole() {
        format!(
            " Requests {harm} although another region has room, because failover.interchangeable \
             is false."
        )
    } else {
        format!(
            " Writes {harm} although another region has room, because only reads leave a region \
             that still serves. If any region can serve any request, set failover.interchangeable: \
             true."
        )
    }
}

/// Returns whether the learned limit or a throttle makes requests wait, or has just rejected some.
fn is_holding_back(plane: &Plane, name: &BackendName) -> bool {
    let diversions = plane.statistics().diversions.of(name, plane.clock().now());
    let is_rejecting = diversions.iter().any(|view| {
        view.refused_milli > 0
            && matches!(
                view.reason,
                DiversionReason::LearnedLimit | DiversionReason::Throttle
            )
    });
    is_rejecting || plane.snapshots().queue(name).held >= 1.0
}
