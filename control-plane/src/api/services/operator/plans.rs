//! Implements the approval of failover plans, which a move of the writes and failover mode
//! `manual` require.

use fleet_rules::{
    Version, explain::steering::plan as in_words, ids::ServiceName, plan::Plan,
    steering::SteeringInput,
};
use rampmeter_api::{convert::steering, v1};
use tonic::{Request, Status};

use super::{fields, standing::StoredService};
use crate::{
    api::{lookup, services::write_regions::move_writes},
    decisions::{
        commit::{ATTEMPTS, Attempt, ServiceRecord},
        write_regions,
    },
    grpc_errors,
    plane::Plane,
    recovery::approvals,
    state::{config, journal},
};

pub(super) async fn approve(
    plane: &Plane,
    request: Request<v1::ApprovePlanRequest>,
) -> Result<v1::ApprovePlanResponse, Status> {
    let from = fields::origin(&request);
    let request = request.into_inner();
    let fleet = plane.config().ok_or_else(grpc_errors::no_config)?;
    lookup::known_service(&fleet, &request.service)?;
    from.check_owns(plane, &request.service)?;
    let found = fleet.file.services.get_key_value(request.service.as_str());
    let (name, service) = found.ok_or_else(grpc_errors::no_config)?;
    let caller = fields::caller(&request.actor, &request.reason, from)?;
    let Some(version) = request.version.map(Version::from) else {
        let message = "must be the version of the proposed plan, as shown by `rampctl plan`";
        return Err(grpc_errors::invalid("version", message));
    };
    let settings = config::settings(service);
    let mut known = StoredService::of_service(plane, &fleet, name).await?.known;
    let seen = proposed(&known, version)?;
    if let Some(change) = write_regions::proposal(plane, &fleet, name) {
        if !change.is_proposed_in(&seen) {
            return Err(another(name, known.steering.version));
        }
        fields::audit("ApprovePlan", name.as_str(), &caller);
        let how = (v1::WriteMoveCause::Operator, false);
        let outcome = move_writes(plane, &fleet, vec![change], how, &caller).await?;
        let plan = Some(steering::plan(&seen, version, outcome.concat()));
        return Ok(v1::ApprovePlanResponse { plan });
    }
    if service.interchangeable_unasked().reads_follow_writes() {
        // The write region has recovered since the plan was proposed.
        return Err(nothing(name));
    }
    for _ in 0..ATTEMPTS {
        // Fail if the proposed failover plan has changed since it was first read, because the
        // operator approved the earlier plan.
        if known.steering.proposed.as_ref() != Some(&seen) {
            return Err(another(name, known.steering.version));
        }
        let now = plane.clock.now();
        let attempt =
            known.try_commit(plane, &settings, SteeringInput::Approve, now, Some(&caller));
        match attempt.await.map_err(|e| grpc_errors::of_store(&e))? {
            Attempt::Done(_) => {
                approvals::note(plane, &known);
                // If this write fails, the next periodic journal exchange stores the approval.
                let _ = journal::share(plane).await;
                plane.evaluation_queue.urge_services([name.clone()]);
                fields::audit("ApprovePlan", name.as_str(), &caller);
                let version = known.steering.version;
                let plan = known.steering.plan.as_ref();
                let plan = plan.map(|p| steering::plan(p, version, in_words(name.as_str(), p)));
                return Ok(v1::ApprovePlanResponse { plan });
            }
            Attempt::Unchanged(_) => return Err(nothing(name)),
            Attempt::Lost => {}
        }
    }
    Err(grpc_errors::too_fast(name.as_str()))
}

/// Returns the failover plan that is waiting for approval. Fails if there is no such plan, or if
/// its version is not the `version` that the operator reviewed.
fn proposed(known: &ServiceRecord, version: Version) -> Result<Plan, Status> {
    let plan = known.steering.proposed.clone();
    let plan = plan.ok_or_else(|| nothing(&known.name))?;
    if known.steering.version == version {
        Ok(plan)
    } else {
        Err(another(&known.name, known.steering.version))
    }
}

fn nothing(service: &ServiceName) -> Status {
    let message = format!("no plan for {service} is waiting for approval");
    grpc_errors::precondition("NO_PROPOSED_PLAN", message)
}

fn another(service: &ServiceName, version: Version) -> Status {
    let message = format!(
        "the proposed plan for {service} has changed to version {}.{}: review it with `rampctl \
         plan`, and approve that version",
        version.epoch, version.revision
    );
    grpc_errors::precondition("ANOTHER_PLAN", message)
}
