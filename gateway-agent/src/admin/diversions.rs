//! Builds the parts of `/state` that explain why the agent diverts requests from a backend to other
//! regions.

use breaker_core::Timestamp;
use fleet_client::admit::{
    backend::Backend,
    counts::diversion::{DiversionCounts, DiversionReason},
};
use serde_json::{Value, json};

/// Lists the reasons why the agent currently avoids this backend and tries other regions first.
/// Each reason comes with the time left until it expires, unless it is renewed. That time is null
/// if the reason does not expire, but lasts until health checks pass.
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

/// Returns the number of requests diverted from this backend since the agent started, by reason.
pub(super) fn moved(backend: &Backend) -> Value {
    let counts = DiversionCounts::of(backend).by_reason();
    let counts = counts.map(|(reason, count)| (reason.as_str().to_owned(), count.moved.into()));
    Value::Object(counts.collect())
}
