//! Implements `ConfigService`, which checks, applies and reverts changes to the fleet file, and
//! lists owners.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use fleet_config::{MAX_FILE_BYTES, files::File, secrets::Sight};
use fleet_rules::text::escape;
use rampmeter_api::v1::{self, config_service_server::ConfigService};
use tonic::{Code, Request, Response, Status};
use tonic_types::ErrorDetails;

use super::operator::{
    configs::{apply_status, earlier, is_admin, sight},
    fields,
};
use crate::{
    auth::{OnlyOwners, OwnerRoles},
    decisions::{
        config_changes::{ApplyError, Change, ChangeError, Patience, undo},
        rollouts::intent::Confirmations,
    },
    grpc_errors,
    plane::Plane,
    reporting::unrouted,
    state::config::{self, ActiveConfig},
};

/// The maximum number of forbidden changes that the error message lists when a client lacks
/// permission to apply a configuration.
const NAMED: usize = 5;

/// The interval at which the client of a queued change is asked to repeat its call.
const RETRY_AFTER: Duration = Duration::from_secs(1);

pub(super) struct Configs(pub(super) Arc<Plane>);

type Answer = Result<Response<v1::ChangeConfigResponse>, Status>;

/// What a call does with the change that it describes.
enum Action {
    Apply,
    Check,
    /// Applies this file, which is the active configuration without a team's last change.
    RevertTeam(File),
}

#[tonic::async_trait]
impl ConfigService for Configs {
    async fn change_config(&self, request: Request<v1::ChangeConfigRequest>) -> Answer {
        self.change(request, Action::Apply).await
    }

    async fn check_config(&self, mut request: Request<v1::ChangeConfigRequest>) -> Answer {
        // A team gets the same checks as in a real change. Nobody else may compare a file with the
        // active one, because the result would show its routes and confirm guessed secrets.
        if let Sight::Owners(teams) = sight(&self.0, &request) {
            if teams.is_empty() {
                return Err(Status::permission_denied(
                    "a dry run compares secrets, so it needs the role admin, or any role in the \
                     team that owns the file: rampctl validate checks a file without a token",
                ));
            }
            request.extensions_mut().insert(OnlyOwners(teams));
        }
        self.change(request, Action::Check).await
    }

    async fn revert_config(&self, mut request: Request<v1::ChangeConfigRequest>) -> Answer {
        let plane = &self.0;
        config::refresh(plane.as_ref())
            .await
            .map_err(|error| grpc_errors::of_store(&error))?;
        let live = plane.config().ok_or_else(grpc_errors::no_config)?;
        let current = live.revision;
        if request.get_ref().revision == 0 {
            match fields::origin(&request).only {
                Some(only) => return self.revert_team(request, &live, &only).await,
                None => check_not_a_rollback(&live, current)?,
            }
        }
        let is_admin = is_admin(plane, &request);
        let asked = request.get_mut();
        let previous = current - 1;
        if !is_admin && ![0, previous].contains(&asked.revision) {
            return Err(Status::permission_denied(format!(
                "an operator may only revert to the previous revision, {previous}: other \
                 revisions need the role admin"
            )));
        }
        for (given, default) in [
            (&mut asked.revision, previous),
            (&mut asked.expected_revision, current),
        ] {
            *given = if *given == 0 { default } else { *given };
        }
        if asked.revision == 0 {
            return Err(grpc_errors::precondition(
                "NO_PREVIOUS_REVISION",
                "there is no revision before revision 1",
            ));
        }
        self.change(request, Action::Apply).await
    }

    async fn list_owners(
        &self,
        request: Request<v1::ListOwnersRequest>,
    ) -> Result<Response<v1::ListOwnersResponse>, Status> {
        let response = v1::ListOwnersResponse {
            owners: owners(
                &self.0,
                &request.extensions().get().cloned().unwrap_or_default(),
            ),
        };
        Ok(Response::new(response))
    }

    async fn get_service_settings(
        &self,
        request: Request<v1::GetServiceSettingsRequest>,
    ) -> Result<Response<v1::ServiceSettings>, Status> {
        let sight = sight(&self.0, &request);
        super::settings::of_service(&self.0, &request.get_ref().service, &sight).map(Response::new)
    }

    async fn get_unrouted(
        &self,
        request: Request<v1::GetUnroutedRequest>,
    ) -> Result<Response<v1::Unrouted>, Status> {
        let sight = sight(&self.0, &request);
        Ok(Response::new(unrouted::unrouted(self.0.as_ref(), &sight)))
    }
}

/// Fails if the revision to revert is itself a rollback. An operator who reacts to the same harm as
/// the control plane, but a moment later, would otherwise bring the harmful change back.
fn check_not_a_rollback(live: &ActiveConfig, revision: u64) -> Result<(), Status> {
    undo::rolled_back_by(live, revision).map_or(Ok(()), |rollout| {
        Err(grpc_errors::precondition(
            "ALREADY_ROLLED_BACK",
            format!(
                "the last change, rollout {rollout}, was already rolled back by revision \
                 {revision}: to try that change again, use `rampctl apply`"
            ),
        ))
    })
}

/// Returns the time within which the client needs a response.
fn timeout<T>(request: &Request<T>) -> Option<Duration> {
    let text = request.metadata().get("grpc-timeout")?.to_str().ok()?;
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_hours(1),
        "M" => Duration::from_mins(1),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(number.parse().ok()?)
}

/// Returns the error that asks a client to repeat its call. The reason is `ROLLOUT_RUNNING` whatever
/// the change waits for, because older clients repeat their call only for that reason.
fn queued(error: &ChangeError, position: usize) -> Status {
    let mut details = ErrorDetails::with_retry_info(Some(RETRY_AFTER));
    details.set_error_info("ROLLOUT_RUNNING", "rampmeter", HashMap::new());
    let message = match position {
        0 => error.to_string(),
        _ => format!("{error} (number {} in the queue)", position + 1),
    };
    grpc_errors::with_details(Code::FailedPrecondition, message, details)
}

impl Configs {
    /// Undoes the last change of the teams in `only`, and keeps all other changes.
    async fn revert_team(
        &self,
        mut request: Request<v1::ChangeConfigRequest>,
        live: &Arc<ActiveConfig>,
        only: &OnlyOwners,
    ) -> Answer {
        let asked = request.get_mut();
        if !asked.files.is_empty() {
            return Err(grpc_errors::invalid("files", "a revert takes no files"));
        }
        if ![0, live.revision].contains(&asked.expected_revision) {
            return Err(apply_status(ApplyError::Conflict {
                current: live.revision,
                expected: asked.expected_revision,
            }));
        }
        asked.expected_revision = live.revision;
        let undo::LastChange { revision, undone } =
            undo::last_change_of(self.0.as_ref(), live, &only.0)
                .await
                .map_err(|error| grpc_errors::of_store(&error))?
                .ok_or_else(|| {
                    only.refusal("none of the stored revisions changes only your team's services")
                })?;
        check_not_a_rollback(live, revision)?;
        let Some(undone) = undone.filter(|undone| undone.conflicts.is_empty()) else {
            return Err(only.refusal(format_args!(
                "your team's last change is revision {revision}, but a later revision changed the \
                 same services or depends on them: apply a corrected file instead"
            )));
        };
        let file = File::new(format!("the revert of revision {revision}"), undone.text);
        self.change(request, Action::RevertTeam(file)).await
    }

    async fn change(&self, request: Request<v1::ChangeConfigRequest>, action: Action) -> Answer {
        let plane = &self.0;
        let from = fields::origin(&request);
        let timeout = timeout(&request);
        let sight = Some(sight(plane, &request));
        let mut asked = request.into_inner();
        let only = from.only.clone();
        let mut caller = fields::caller_with_any_reason(&asked.actor, &asked.reason, from)?;
        caller.broke_glass = asked.break_glass;
        let is_dry_run = matches!(action, Action::Check);
        let is_team_revert = matches!(action, Action::RevertTeam(_));
        let is_earlier = is_team_revert || asked.revision > 0;
        let staged = asked.staged.or(is_earlier.then_some(false));
        // A revert is never told to call again, because by then it could mean another revision.
        let patience = if is_earlier && staged == Some(false) && !is_dry_run {
            Patience::default()
        } else {
            Patience {
                timeout,
                queue_key: asked.queue_key,
                no_wait: asked.no_wait,
            }
        };
        let change = Change {
            files: match action {
                Action::RevertTeam(file) => vec![file],
                Action::Apply | Action::Check => self.files(&mut asked).await?,
            },
            is_earlier,
            is_team_revert,
            confirmations: Confirmations::parse(&asked.confirm, asked.allow_rejections)
                .map_err(|why| grpc_errors::invalid("confirm", why))?,
            source: format!("{} at {}", caller.actor, caller.address),
            caller: caller.clone(),
            expected: asked.expected_revision,
            is_dry_run,
            staged,
            patience,
            sight,
            only: only.as_ref().map(|only| only.0.clone()),
        };
        let changed = change
            .make(plane.as_ref())
            .await
            .map_err(|error| match (error, only) {
                (ChangeError::Apply(error), _) => apply_status(error),
                (ChangeError::Forbidden(all), Some(only)) => {
                    only.refusal(all[..all.len().min(NAMED)].join("; "))
                }
                (error @ ChangeError::Queued(_, position), _) => queued(&error, position),
                (error @ ChangeError::TooSlow, _) => {
                    grpc_errors::precondition("TIMEOUT_TOO_SHORT", error.to_string())
                }
                (error, _) => grpc_errors::precondition("ROLLOUT_RUNNING", error.to_string()),
            })?;
        let mut response = v1::ChangeConfigResponse::default();
        let applied = changed.applied;
        match &changed.rollout {
            Some(rollout) => {
                fields::audit("ApplyConfig", &format!("rollout {}", rollout.id), &caller);
            }
            None if applied.applied => fields::audit(
                "ApplyConfig",
                &format!("revision {}", applied.revision),
                &caller,
            ),
            None => {}
        }
        response.revision = applied.revision;
        response.changes = applied.changes;
        response.applied = applied.applied;
        response.warnings = applied.warnings;
        response.file_warnings = changed.file_warnings;
        response.rollout = changed.rollout;
        response.predictions = changed.predictions;
        for prediction in &mut response.predictions {
            prediction.routes.clear();
        }
        Ok(Response::new(response))
    }

    async fn files(&self, asked: &mut v1::ChangeConfigRequest) -> Result<Vec<File>, Status> {
        let size = asked
            .files
            .iter()
            .map(|file| file.text.len())
            .sum::<usize>();
        let revision = asked.revision;
        if asked.files.is_empty() == (revision == 0) || size > MAX_FILE_BYTES {
            return Err(grpc_errors::invalid(
                "files",
                "give either a revision, or files of at most 4 MiB in total",
            ));
        }
        if revision == 0 {
            return Ok(asked
                .files
                .drain(..)
                .map(|file| File::new(escape(&file.name), file.text))
                .collect());
        }
        let text = match self.0.config().ok_or_else(grpc_errors::no_config)? {
            fleet if fleet.revision == revision => fleet.yaml.clone(),
            fleet => earlier(&self.0, &fleet, revision).await?.yaml,
        };
        Ok(vec![File::new(format!("revision {revision}"), text)])
    }
}

/// Returns the service owners (teams) that the fleet file names, and any other owners for which the
/// client has a role in `roles`.
pub(in crate::api) fn owners(plane: &Plane, roles: &OwnerRoles) -> Vec<v1::Owner> {
    let file = plane
        .config()
        .map(|live| live.file.clone())
        .unwrap_or_default();
    let mut all = BTreeMap::<_, v1::Owner>::new();
    for (name, owner) in file
        .services
        .iter()
        .filter_map(|(name, service)| Some((name, service.owner.as_ref()?)))
    {
        all.entry(owner)
            .or_default()
            .services
            .push(name.to_string());
    }
    for (owner, role) in &roles.0 {
        all.entry(owner).or_default().role = role.to_string();
    }
    all.iter_mut()
        .for_each(|(name, owner)| owner.name.clone_from(name));
    all.into_values().collect()
}
