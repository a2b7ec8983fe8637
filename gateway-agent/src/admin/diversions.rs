//! Builds the parts of `/state` that explain why the agent diverts requests from a backend to other
//! regions.

use agent_core::admit::{
    backend::Backend,
    counts::diversion::{DiversionCounts, DiversionReason},
};
use fleet_rules::Timestamp;
use serde_json::{Value, json};

/// Lists the reasons why the agent currently avoids this backend and tries other regions first. For
/// each reason, `ends_in_ms` is the time left until the reason expires if it is not renewed.
/// `ends_in_ms` is null for a reason that has no deadline and lasts until health checks pass.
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

/// Returns a JSON object that gives, for each reason, the number of requests that the agent has
/// diverted from this backend to other regions since it started.
pub(super) fn moved(backend: &Backend) -> Value {
    let counts = DiversionCounts::of(backend).by_reason();
    let counts = counts.map(|(reason, count)| (reason.as_str().to_owned(), count.moved.into()));
    Value::Object(counts.collect())
}
