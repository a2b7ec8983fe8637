//! Exports each backend's learned concurrency limit, and the estimates that the limit rests on.

use metrics_export::Families;

use super::{BACKEND, of_region, with};
use crate::plane::Plane;

pub(super) fn add(plane: &Plane, all: &mut Families) {
    let mut limits = Vec::new();
    let mut phases = Vec::new();
    let mut workers = Vec::new();
    let mut latencies = Vec::new();
    let learned = &plane.concurrency_limits;
    for (name, ..) in plane.config().iter().flat_map(|config| config.backends()) {
        if let Some(limit) = learned.get(name)
            && let Some((phase, estimate)) = learned.phase_and_workers(name)
        {
            let labels = of_region(name.service(), name.region());
            limits.push((labels.clone(), limit.memory.slots));
            phases.push((labels.and(phase.as_str()), true));
            workers.extend(estimate.map(|estimate| (labels.clone(), estimate)));
            latencies.push((labels, limit.memory.base));
        }
    }
    let help = "Learned fleet-wide concurrency limit of the backend. Absent if no limit is active.";
    all.gauge("rampmeter_control_backend_limit", help)
        .by(&BACKEND, limits);
    let help = "1 for the current phase of the learned limit. Absent if no limit is active.";
    all.gauge("rampmeter_control_backend_limit_phase", help)
        .by(&with(&["phase"]), phases);
    let help =
        "Estimated requests that the backend can process in parallel. Absent unless it queues.";
    all.gauge("rampmeter_control_backend_estimated_workers", help)
        .by(&BACKEND, workers);
    let help = "Estimated latency of the backend without queueing. Absent if no limit is active.";
    all.gauge(
        "rampmeter_control_backend_estimated_base_latency_seconds",
        help,
    )
    .by(&BACKEND, latencies);
}
