//! Exports metrics about rollouts, service owners, and requests that match no route.

use std::collections::BTreeSet;

use fleet_config::secrets::Sight;
use metrics_export::{Families, Labels};

use crate::{decisions::rollouts, plane::Plane, reporting::unrouted};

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
            owners.into_iter().map(move |owner| {
                let why = without_details(&one.reason);
                (Labels::of([one.id.as_str(), &owner, why]), true)
            })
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
    .set(unrouted::unrouted(plane, &Sight::PUBLIC).requests_per_second);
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

/// Cuts the reason for a rollback before its details, which can quote a route's conditions or other
/// parts of the fleet file. Every version puts such details in parentheses or after a colon.
fn without_details(reason: &str) -> &str {
    let starts = [" (", ": "]
        .into_iter()
        .filter_map(|mark| reason.find(mark));
    &reason[..starts.min().unwrap_or(reason.len())]
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rampmeter_api::{convert::timestamp, v1};

    use super::*;
    use crate::store::{ReplicaId, memory::MemoryStore};

    #[tokio::test]
    async fn the_reason_for_a_rollback_quotes_nothing_from_the_fleet_file() {
        for (why, details) in [
            ("9 of 9 requests for pay failed", " (GET on path /secret)"),
            ("agent a rejected the file", ": \"/secret (\" is not valid"),
            ("9 of 9 got a 4xx. Apply it with --confirm deny:pay", ""),
        ] {
            let name = ReplicaId::new("one");
            let store = Arc::new(MemoryStore::new(name.clone()));
            let plane = Plane::new(name, store, String::new());
            let mut rollout = v1::Rollout::default();
            (rollout.id, rollout.reason) = ("7".to_owned(), format!("{why}{details}"));
            rollout.set_state(v1::RolloutState::TakenBack);
            rollout.update_time = Some(timestamp(plane.clock.now()));
            plane.journal.lock().rollouts.put(rollout);
            let page = crate::api::families::all(&plane).to_string();
            assert!(page.contains(&format!(",why=\"{why}\"}} 1")), "{page}");
        }
    }
}
