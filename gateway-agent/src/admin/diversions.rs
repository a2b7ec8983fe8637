//! The parts of `/state` and `/metrics` that say why requests are moved away from a backend.

use breaker_core::Timestamp;
use serde_json::{Value, json};

use crate::{
    admin::{
        listed,
        metrics::{Page, of_backend},
    },
    admit::{
        avoid::AVOID_REASONS,
        backend::Backend,
        diversion::{DiversionCounts, DiversionReason},
    },
    fleet::control::Control,
};

/// The reasons for which other regions are asked first now, and how long each lasts unless it is
/// renewed; null where health checks end it.
pub(super) fn avoided(backend: &Backend, now: Timestamp) -> Vec<Value> {
    let avoid = &backend.live.avoid;
    let entry = |reason: DiversionReason| {
        let left = avoid.deadline(reason).map(|until| now.until(until));
        json!({
            "reason": reason.as_str(),
            "ends_in_ms": left.map(|left| left.as_millis() as u64),
        })
    };
    avoid.reasons(now).map(entry).collect()
}

/// Requests moved away since the start, by reason.
pub(super) fn moved(backend: &Backend) -> Value {
    let counts = DiversionCounts::of(backend).by_reason();
    let counts = counts.map(|(reason, count)| (reason.as_str().to_owned(), count.moved.into()));
    Value::Object(counts.collect())
}

pub(super) fn add_metrics(control: &Control, page: &mut Page) {
    let (all, now) = (page.lists_all, control.clock.now());
    let backends = || listed::backends(control, all).map(|watched| &*watched.backend);
    let moved = backends().flat_map(|backend| {
        let counts = DiversionCounts::of(backend).by_reason();
        let counts = counts.filter(|(_, count)| count.moved > 0);
        counts.map(move |(reason, count)| (labels(backend, reason), count.moved))
    });
    page.samples(
        (
            "rampmeter_agent_moved_total",
            "counter",
            "Requests that this agent sent to another region instead of this backend, apart from the plan, by reason.",
        ),
        moved,
    );
    let avoided = backends().flat_map(|backend| {
        AVOID_REASONS.map(|reason| {
            let holds = backend.live.avoid.holds(reason, now);
            (labels(backend, reason), u8::from(holds))
        })
    });
    page.samples(
        (
            "rampmeter_agent_avoided",
            "gauge",
            "This agent asks other regions before this backend, for this reason.",
        ),
        avoided,
    );
}

fn labels(backend: &Backend, reason: DiversionReason) -> String {
    let backend = of_backend(&backend.name);
    format!("{backend},reason=\"{}\"", reason.as_str())
}
