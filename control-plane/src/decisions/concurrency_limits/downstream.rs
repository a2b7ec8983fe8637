//! Leaves an overload to the service that has it. A caller of that service is slow too, but a limit on
//! the caller would compare only the caller's own requests. It would reject `CRITICAL` requests while
//! another caller's `LOW` requests still use the scarce capacity.

use std::collections::BTreeSet;

use breaker_core::{BackendName, Mode};

use crate::{aggregation::traffic::calls, decisions::DecisionContext, state::config::ActiveConfig};

/// Returns whether a limit on this backend rejects requests by the priority of their first hop.
pub(super) fn protects(
    ctx: &dyn DecisionContext,
    fleet: &ActiveConfig,
    name: &BackendName,
) -> bool {
    let service = fleet.file.service(name.service());
    !service.trusted_callers.is_empty()
        && ctx
            .snapshots()
            .get(name)
            .is_some_and(|seen| seen.breaker.mode(&service.breaker) == Mode::Enforce)
}

/// Returns whether the backend is slow only because its calls lead to one of the `limited` services.
pub(super) fn waits_for_any(
    ctx: &dyn DecisionContext,
    fleet: &ActiveConfig,
    name: &BackendName,
    limited: &BTreeSet<String>,
) -> bool {
    !limited.is_empty()
        && calls::chain(name.service(), |caller| {
            let usual = calls::usual_latency(ctx.snapshots(), fleet, caller);
            ctx.traffic()
                .read_calls(|calls| calls.waits_for(caller, usual).cloned())
        })
        .iter()
        .any(|callee| limited.contains(callee.as_str()))
}
