//! Exports metrics about rollouts, service owners, and requests that match no route.

use std::collections::BTreeSet;

use program::metrics::{Families, Labels};

use crate::{decisions::rollouts, plane::Plane, reporting::unrouted, state::StateContext};

pub(super) fn add(plane: &Plane, all: &mut Families) {
    let open = rollouts::running(plane);
    all.gauge(
        "rampmeter_control_rollout_stage",
        "Current stage of the oldest running or paused rollout, or 0 if no rollout has reached \
         any agents.",
    )
    .set(open.first().map_or(0, |one| u64::from(one.stage)));
    let taken_back = rollouts::lately_taken_back(plane)
        .into_iter()
        .flat_map(|one| {
            let owners = if one.owners.is_empty() {
                BTreeSet::from([String::new()])
            } else {
                one.owners.into_iter().collect()
            };
            owners
                .into_iter()
                .map(move |owner| (Labels::of([one.id.as_str(), &owner, &one.reason]), true))
        });
    all.gauge(
        "rampmeter_control_rollout_taken_back",
        "Present if a rollout was rolled back within the last hour and its owners have not \
         started another.",
    )
    .by(&["rollout", "owner", "why"], taken_back);
    all.gauge(
        "rampmeter_control_unrouted_per_second",
        "Requests per second that match no route, summed over all gateways.",
    )
    .set(unrouted::unrouted(plane).requests_per_second);
    let file = plane
        .config()
        .map(|live| live.file.clone())
        .unwrap_or_default();
    let owners = file.services.iter().filter_map(|(name, service)| {
        Some((Labels::of([name.as_str(), service.owner.as_ref()?]), true))
    });
    all.gauge(
        "rampmeter_control_service_owner",
        "Maps each service to its owner. The value is always 1.",
    )
    .by(&["service", "owner"], owners);
}
