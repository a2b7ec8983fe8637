//! Leaves trouble to the service that has it. Its callers are slow or fail too, but a limit on
//! a caller would compare only the caller's own requests. It would reject `CRITICAL` requests while
//! another caller's `LOW` requests still use the scarce capacity.

use std::collections::BTreeSet;

use fleet_rules::{BackendName, Mode};

use crate::{aggregation::traffic::calls, decisions::DecisionContext, state::config::ActiveConfig};

/// Returns whether this backend's breaker and limit are enforced, by the priority of a request's first hop.
pub(super) fn protects(ctx: &DecisionContext, fleet: &ActiveConfig, name: &BackendName) -> bool {
    let service = fleet.file.service(name.service());
    !service.priority.trusted_callers.is_empty()
        && ctx
            .snapshots
            .get(name)
            .is_some_and(|seen| seen.breaker.mode(&service.breaker) == Mode::Enforce)
}

/// Returns whether the backend is slow only because its calls lead to one of the `limited` services.
pub(super) fn waits_for_any(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    name: &BackendName,
    limited: &BTreeSet<String>,
) -> bool {
    !limited.is_empty()
        && calls::chain(name.service(), |caller| {
            let usual = calls::usual_latency(&ctx.snapshots, fleet, caller);
            ctx.traffic
                .read_calls(|calls| calls.waits_for(caller, usual).cloned())
        })
        .iter()
        .any(|callee| limited.contains(callee.as_str()))
}

/// Returns whether most of the backend's errors come from its calls to a service that is protected.
pub(super) fn fails_for_callee(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    name: &BackendName,
) -> bool {
    let service = name.service();
    let callee = || {
        ctx.traffic
            .read_calls(|calls| calls.fails_for(service).cloned())
    };
    protects(ctx, fleet, name)
        && callee().is_some_and(|callee| {
            let mut backends = fleet.file.service(callee.as_str()).backends.values();
            backends.all(|backend| protects(ctx, fleet, &backend.name))
        })
}
