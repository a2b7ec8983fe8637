//! Implements `RolloutService`, which lists, pauses, resumes, promotes and aborts configuration
//! rollouts.

use std::sync::Arc;

use rampmeter_api::v1::{self, RolloutState, rollout_service_server::RolloutService};
use tonic::{Request, Response, Status};

use super::operator::{configs::apply_status, fields};
use crate::{
    auth::OnlyOwners,
    decisions::rollouts,
    grpc_errors,
    plane::Plane,
    state::{commands, journal},
};

pub(super) struct Rollouts(pub(super) Arc<Plane>);

type ControlRequest = Request<v1::ControlRolloutRequest>;
type Answer = Result<Response<v1::Rollout>, Status>;

#[tonic::async_trait]
impl RolloutService for Rollouts {
    async fn list_rollouts(
        &self,
        _: Request<v1::ListRolloutsRequest>,
    ) -> Result<Response<v1::ListRolloutsResponse>, Status> {
        let response = v1::ListRolloutsResponse {
            rollouts: rollouts::shown(self.0.as_ref()),
        };
        Ok(Response::new(response))
    }

    async fn pause_rollout(&self, request: ControlRequest) -> Answer {
        self.control("PauseRollout", request, RolloutState::Paused)
            .await
    }

    async fn resume_rollout(&self, request: ControlRequest) -> Answer {
        self.control("ResumeRollout", request, RolloutState::Running)
            .await
    }

    async fn promote_rollout(&self, request: ControlRequest) -> Answer {
        self.control("PromoteRollout", request, RolloutState::Done)
            .await
    }

    async fn abort_rollout(&self, request: ControlRequest) -> Answer {
        self.control("AbortRollout", request, RolloutState::Aborted)
            .await
    }
}

impl Rollouts {
    /// Returns the stored rollout that a call refers to. Without an ID, that is the only running
    /// rollout that the client may control.
    fn find(&self, id: &str, only: Option<&OnlyOwners>) -> Result<v1::Rollout, Status> {
        let running = rollouts::running(self.0.as_ref());
        let (mut own, foreign): (Vec<_>, Vec<_>) = rollouts::unfinished(self.0.as_ref())
            .into_iter()
            .filter(|one| {
                one.id == id || (id.is_empty() && running.iter().any(|other| other.id == one.id))
            })
            .partition(|one| only.is_none_or(|only| rollouts::belongs_to(one, &only.0)));
        if own.len() > 1 {
            let ids = Vec::from_iter(own.into_iter().map(|one| one.id)).join(", ");
            return Err(grpc_errors::precondition(
                "SEVERAL_ROLLOUTS",
                format!("several rollouts are running ({ids}): choose one with --id"),
            ));
        }
        own.pop().ok_or_else(|| match only.zip(foreign.first()) {
            Some((only, other)) => only.refusal(format_args!(
                "rollout {} also affects other services",
                other.id
            )),
            None => grpc_errors::precondition(
                "NO_ROLLOUT",
                "no such rollout is running: `rampctl rollout list` shows the finished ones",
            ),
        })
    }

    async fn control(&self, call: &str, request: ControlRequest, state: RolloutState) -> Answer {
        let plane = &self.0;
        let from = fields::origin(&request);
        let asked = request.into_inner();
        let only = from.only.clone();
        let caller = fields::caller(&asked.actor, &asked.reason, from)?;
        let _turn = plane.rollouts.turn.lock().await;
        // Fetch the latest rollout state from the store. Continue even if the store is unreachable,
        // because this replica's own agents can still apply the operator's change.
        let is_shared = journal::catch_up(plane.as_ref()).await;
        let rollout = self.find(&asked.id, only.as_ref())?;
        let requires_stages = plane
            .config()
            .and_then(|live| live.file.rollout)
            .is_some_and(|settings| settings.required);
        if let Some(only) = only
            && requires_stages
            && state == RolloutState::Done
            && rollout.is_open()
        {
            return Err(only.refusal(
                "the fleet file sets rollout.required, so a team cannot skip the stages",
            ));
        }
        let why = format!("by {} ({})", caller.actor, caller.reason);
        let promoted = format!("promoted {why}");
        let ctx = plane.as_ref();
        let before = rollout.clone();
        let mut rollout = match (state, rollout.is_watched()) {
            (RolloutState::Done, false) => {
                rollouts::finish(ctx, rollout, None, Vec::new(), promoted, Some(&caller))
                    .await
                    .map_err(apply_status)?
            }
            (state, false) => rollouts::set_state(ctx, rollout, state, why, Some(&caller)).await,
            (RolloutState::Done, true) => {
                rollouts::accept_watched(ctx, rollout, promoted, &caller).await
            }
            (RolloutState::Aborted, true) => rollouts::abort_watched(ctx, rollout, why, &caller)
                .await
                .map_err(apply_status)?,
            (_, true) => {
                return Err(grpc_errors::precondition(
                    "ROLLOUT_COMMITTED",
                    "all agents already have the change: promote or abort the rollout instead",
                ));
            }
        };
        if matches!(state, RolloutState::Paused | RolloutState::Running) {
            commands::note_change(ctx, &mut ctx.journal.lock(), Some(before), &rollout);
        } else {
            commands::note(ctx, commands::IRREVERSIBLE, before.id);
        }
        fields::audit(call, &rollout.id, &caller);
        rollout.notes.extend((!is_shared).then(|| {
            "the store is unreachable: other replicas get this change once it is reachable \
                 again"
                .to_owned()
        }));
        Ok(Response::new(rollout))
    }
}
