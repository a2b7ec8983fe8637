//! The parts of `/state` that say why requests are moved away from a backend.

use breaker_core::Timestamp;
use fleet_client::admit::{
    backend::Backend,
    counts::diversion::{DiversionCounts, DiversionReason},
};
use serde_json::{Value, json};

/// The reasons for which other regions are asked first now, and how long each lasts unless it is
/// renewed; null where health checks end it.
pub(super) fn avoided(backend: &Backend, now: Timestamp) -> Vec<Value> {
    let avoid = &backend.shared.avoid;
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
