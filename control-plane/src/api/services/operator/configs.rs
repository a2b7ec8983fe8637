//! Implements the calls that read and apply the fleet file. A file is applied completely or not at
//! all.

use fleet_config::{ConfigErrors, secrets};
use identity::{Holder, Role};
use rampmeter_api::{convert::timestamp, v1};
use tonic::{Code, Request, Status};
use tonic_types::{ErrorDetails, FieldViolation};

use super::fields;
use crate::{
    auth::{Peer, Who},
    decisions::config_changes::{self, ApplyError},
    grpc_errors,
    plane::Plane,
    state::{config::ActiveConfig, events::Caller, store_calls},
    store::{ConfigChange, ConfigRecord},
};

/// The maximum number of validation errors that are attached as details when a fleet file is
/// rejected. There is a limit because gRPC sends the details in a header, alongside the error text.
const VIOLATIONS: usize = 20;
/// The maximum length, in bytes, of the field name and of the message in each validation error that
/// is returned to the client. [`VIOLATIONS`] limits the number of these errors.
const VIOLATION_LIMIT: usize = 150;

pub(super) async fn apply(
    plane: &Plane,
    request: Request<v1::ApplyConfigRequest>,
) -> Result<v1::ApplyConfigResponse, Status> {
    let from = fields::origin(&request);
    let request = request.into_inner();
    if request.yaml.len() > fleet_config::MAX_FILE_BYTES {
        let allowed = fleet_config::MAX_FILE_BYTES;
        let message = format!(
            "has {} bytes, but the limit is {allowed}",
            request.yaml.len()
        );
        return Err(grpc_errors::invalid("yaml", message));
    }
    // `ApplyConfig` documents its reason as optional.
    let caller = Caller {
        broke_glass: request.break_glass,
        ..fields::caller_with_any_reason(&request.actor, &request.reason, from)?
    };
    let source = format!("{} at {}", caller.actor, caller.address);
    let yaml = &request.yaml;
    let expected = request.expected_revision;
    let check = request.validate_only;
    let applied = if request.candidate {
        config_changes::set_candidate(plane, yaml, &source, &caller, expected, check).await
    } else {
        config_changes::apply(plane, yaml, &source, &caller, expected, check).await
    };
    let applied = applied.map_err(apply_status)?;
    if applied.applied {
        let subject = if request.candidate {
            format!("candidate for revision {}", applied.revision)
        } else {
            format!("revision {}", applied.revision)
        };
        fields::audit("ApplyConfig", &subject, &caller);
    }
    Ok(v1::ApplyConfigResponse {
        revision: applied.revision,
        changes: applied.changes,
        applied: applied.applied,
        warnings: applied.warnings,
    })
}

pub(super) async fn drop_candidate(
    plane: &Plane,
    request: Request<v1::DropCandidateRequest>,
) -> Result<v1::DropCandidateResponse, Status> {
    let from = fields::origin(&request);
    let request = request.into_inner();
    let caller = fields::caller(&request.actor, &request.reason, from)?;
    let dropped = config_changes::drop_candidate(plane, &caller).await;
    dropped.map_err(apply_status)?;
    fields::audit("DropCandidate", "the candidate", &caller);
    Ok(v1::DropCandidateResponse {})
}

pub(super) async fn get(
    plane: &Plane,
    request: Request<v1::GetConfigRequest>,
) -> Result<v1::GetConfigResponse, Status> {
    let fleet = plane.config().ok_or_else(grpc_errors::no_config)?;
    let found = match request.get_ref().revision {
        0 => ConfigRecord::from(&*fleet),
        revision if revision == fleet.revision => ConfigRecord::from(&*fleet),
        revision => earlier(plane, &fleet, revision).await?,
    };
    let yaml = if is_admin(plane, &request) {
        found.yaml
    } else {
        let sight = sight(plane, &request);
        let hidden =
            tokio::task::spawn_blocking(move || secrets::hide_in_file(&found.yaml, &sight));
        hidden
            .await
            .map_err(|error| Status::internal(error.to_string()))?
    };
    Ok(v1::GetConfigResponse {
        revision: found.revision,
        yaml,
        apply_time: Some(timestamp(found.applied)),
        source: found.source,
        changes: found.changes.into_iter().map(change).collect(),
    })
}

/// Returns whose routes the client of `request` may see.
pub(in crate::api) fn sight<T>(plane: &Plane, request: &Request<T>) -> secrets::Sight {
    if is_admin(plane, request) {
        return secrets::Sight::All;
    }
    let crate::auth::OwnerRoles(roles) = request.extensions().get().cloned().unwrap_or_default();
    secrets::Sight::Owners(roles.into_keys().collect())
}

pub(in crate::api) fn is_admin<T>(plane: &Plane, request: &Request<T>) -> bool {
    let extensions = request.extensions();
    match (
        extensions.get::<Who>().and_then(Who::holder),
        extensions.get::<Peer>(),
    ) {
        (Some(holder), _) => matches!(
            holder,
            Holder::Person {
                role: Role::Admin,
                ..
            }
        ),
        (None, Some(peer)) => plane.auth.access.role_without_token(peer) == Some(Role::Admin),
        // A request with neither a credential nor a network peer comes from within this process, so
        // it is trusted as an admin.
        (None, None) => true,
    }
}

pub(in crate::api) async fn earlier(
    plane: &Plane,
    fleet: &ActiveConfig,
    revision: u64,
) -> Result<ConfigRecord, Status> {
    let found = plane.store.earlier_config(revision);
    let found = store_calls::read(plane, "earlier_config", found).await;
    let found = found.map_err(|e| grpc_errors::of_store(&e))?;
    found
        .filter(|record| !fleet.contradicts(record))
        .ok_or_else(|| {
            let message = format!(
                "revision {revision} is not stored; the active revision is {}, and `rampctl config \
             --history` lists the earlier ones",
                fleet.revision
            );
            Status::not_found(message)
        })
}

fn change(mut change: ConfigChange) -> v1::ConfigChange {
    secrets::hide_in_summary(&mut change.summary);
    // Show the reason for a configuration change only if an operator made it. A change without an
    // actor came from a file on a control plane's disk.
    if change.actor.is_empty() {
        change.reason.clear();
    }
    v1::ConfigChange {
        revision: change.revision,
        apply_time: Some(timestamp(change.applied)),
        source: change.source,
        actor: change.actor,
        actor_address: change.address,
        reason: change.reason,
        summary: change.summary,
        replica: change.replica,
    }
}

pub(in crate::api) fn apply_status(error: ApplyError) -> Status {
    match error {
        ApplyError::Invalid(errors) => invalid_config(&errors),
        ApplyError::Conflict { .. } => {
            let message = format!(
                "{error}: read the current configuration with `rampctl config` and try again"
            );
            grpc_errors::with_details(
                Code::Aborted,
                message,
                ErrorDetails::with_error_info(
                    "REVISION_CONFLICT",
                    "rampmeter",
                    [] as [(String, String); 0],
                ),
            )
        }
        ApplyError::NothingLive => grpc_errors::no_config(),
        ApplyError::OtherBackends(_) => grpc_errors::invalid("yaml", error.to_string()),
        ApplyError::NoCandidate => {
            let message = format!("{error}: set one with `rampctl candidate set`");
            grpc_errors::precondition("NO_CANDIDATE", message)
        }
        ApplyError::InUse(_) => {
            let message = format!(
                "{error}: those clients would get 404. Drain the service's regions first \
                 (`rampctl drain`), or remove the service anyway with --break-glass"
            );
            grpc_errors::precondition("SERVICE_IN_USE", message)
        }
        ApplyError::Store(error) => grpc_errors::of_store(&error),
    }
}

fn invalid_config(errors: &ConfigErrors) -> Status {
    let violations = errors.errors().iter().take(VIOLATIONS).map(|e| {
        let field = if e.key.is_empty() { "yaml" } else { &e.key };
        let message = match e.line {
            0 => e.message.clone(),
            line => format!("line {line}: {}", e.message),
        };
        FieldViolation::new(
            grpc_errors::shorten(field, VIOLATION_LIMIT),
            grpc_errors::shorten(&message, VIOLATION_LIMIT),
        )
    });
    let details = ErrorDetails::with_bad_request(violations.collect::<Vec<_>>());
    grpc_errors::with_details(Code::InvalidArgument, errors.to_string(), details)
}
