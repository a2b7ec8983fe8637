//! Implements overrides, which force a backend's breaker into a given mode for a limited time.

use fleet_rules::{
    BreakerPolicy, Mode,
    breaker::{Input, Override},
};
use rampmeter_api::{convert::words, v1};
use tonic::{Request, Status};

use super::{
    fields,
    standing::{StoredService, may_reject_writes},
};
use crate::{
    api::lookup,
    decisions::commit::{ATTEMPTS, Attempt, BackendRecord},
    grpc_errors,
    plane::Plane,
    recovery::overrides,
    state::events::Caller,
};

pub(super) async fn set(
    plane: &Plane,
    request: Request<v1::OverrideBackendRequest>,
) -> Result<v1::OverrideBackendResponse, Status> {
    let from = fields::origin(&request);
    let request = request.into_inner();
    let fleet = plane.config().ok_or_else(grpc_errors::no_config)?;
    let name = lookup::backend(&fleet, &request.name)?;
    from.check_owns(plane, name.as_str())?;
    let mode = words::mode("mode", request.mode)
        .ok()
        .filter(|mode| *mode != Mode::Enforce)
        .ok_or_else(|| {
            let allowed =
                "must be MODE_FORCED_OPEN, MODE_FORCED_CLOSED, MODE_DISABLED or MODE_SHADOW";
            grpc_errors::invalid("mode", allowed)
        })?;
    let mut caller = fields::caller(&request.actor, &request.reason, from)?;
    let lasting = fields::expiry(request.expires_in.as_ref())?;
    let standing = StoredService::of_backend(plane, &fleet, &name).await?;
    let region = name.region();
    let now = plane.clock.now();
    match mode {
        Mode::ForcedOpen => {
            let doing = "forcing it open";
            caller.broke_glass = standing.may_lose(region, doing, request.break_glass, now)?
                || may_reject_writes(plane, &fleet, &name, doing, request.break_glass)?;
        }
        Mode::ForcedClosed => standing.may_force_closed(region, now)?,
        Mode::Enforce | Mode::Shadow | Mode::Disabled => {}
    }
    let over = Override {
        mode,
        actor: caller.actor.clone(),
        reason: caller.reason.clone(),
        created: now,
        expires: now + lasting,
    };
    let known = standing.backend(region)?;
    let known = put(plane, standing.policy, known, Some(over), &caller).await?;
    let subject = format!("{name} {}", v1::Mode::from(mode).as_str_name());
    fields::audit("OverrideBackend", &subject, &caller);
    Ok(v1::OverrideBackendResponse {
        r#override: known.breaker.over.as_ref().map(v1::Override::from),
        version: Some(known.breaker.version.into()),
    })
}

pub(super) async fn clear(
    plane: &Plane,
    request: Request<v1::ClearOverrideRequest>,
) -> Result<v1::ClearOverrideResponse, Status> {
    let from = fields::origin(&request);
    let request = request.into_inner();
    let fleet = plane.config().ok_or_else(grpc_errors::no_config)?;
    let name = lookup::backend(&fleet, &request.name)?;
    from.check_owns(plane, name.as_str())?;
    let caller = fields::caller(&request.actor, &request.reason, from)?;
    let standing = StoredService::of_backend(plane, &fleet, &name).await?;
    let known = standing.backend(name.region())?;
    if known.breaker.over.is_none() {
        let message = format!("{name} has no active override");
        return Err(grpc_errors::precondition("NO_OVERRIDE", message));
    }
    let known = put(plane, standing.policy, known, None, &caller).await?;
    fields::audit("ClearOverride", name.as_str(), &caller);
    Ok(v1::ClearOverrideResponse {
        version: Some(known.breaker.version.into()),
    })
}

/// Sets a backend's override in the store, or clears it if `over` is `None`. Uses compare-and-swap,
/// and retries if the backend's record changed concurrently.
async fn put(
    plane: &Plane,
    policy: &BreakerPolicy,
    mut known: BackendRecord,
    over: Option<Override>,
    caller: &Caller,
) -> Result<BackendRecord, Status> {
    for _ in 0..ATTEMPTS {
        let now = plane.clock.now();
        let input = Input::Override(over.clone());
        let attempt = known.try_commit_by(plane, policy, input, now, Some(caller));
        match attempt.await.map_err(|e| grpc_errors::of_store(&e))? {
            Attempt::Done(_) | Attempt::Unchanged(_) => {
                overrides::note(plane, overrides::of_breaker(&known.name, &known.breaker));
                plane.evaluation_queue.urge([known.name.clone()]);
                return Ok(known);
            }
            Attempt::Lost => {}
        }
    }
    Err(grpc_errors::too_fast(known.name.as_str()))
}
