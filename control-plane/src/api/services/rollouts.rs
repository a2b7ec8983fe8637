//! Implements `RolloutService`, which lists, pauses, resumes, promotes and aborts configuration
//! rollouts.

use std::sync::Arc;

use rampmeter_api::v1::{self, RolloutState, rollout_service_server::RolloutService};
use tonic::{Request, Response, Status};

use super::operator::{configs::apply_status, fields};
use crate::{
    decisions::{DecisionContext, rollouts},
    grpc_errors,
    plane::Plane,
    state::journal,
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
        let mut response = v1::ListRolloutsResponse::default();
        response.rollouts = rollouts::shown(self.0.as_ref());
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
    async fn control(&self, call: &str, request: ControlRequest, state: RolloutState) -> Answer {
        let plane = &self.0;
        let from = fields::origin(&request);
        let asked = request.into_inner();
        let only = from.only.clone();
        let caller = fields::caller(&asked.actor, &asked.reason, from)?;
        let _turn = plane.rollouts().turn.lock().await;
        // Fetch the latest rollout state from the store. Continue even if the store is unreachable,
        // because this replica's own agents can still apply the operator's change.
        let is_shared = journal::catch_up(plane.as_ref()).await;
        let rollout = rollouts::open(plane.as_ref())
            .into_iter()
            .next()
            .filter(|open| asked.id.is_empty() || asked.id == open.id);
        let rollout = rollout.ok_or_else(|| {
            grpc_errors::precondition(
                "NO_ROLLOUT",
                "no such rollout is running: `rampctl rollout list` shows the finished ones",
            )
        })?;
        if let Some(only) = only.filter(|only| !rollouts::belongs_to(&rollout, &only.0)) {
            return Err(only.refusal(format_args!(
                "rollout {} also affects other services",
                rollout.id
            )));
        }
        let why = format!("by {} ({})", caller.actor, caller.reason);
        let mut rollout = match state {
            RolloutState::Done => rollouts::finish(
                plane.as_ref(),
                rollout,
                format!("promoted {why}"),
                Some(&caller),
            )
            .await
            .map_err(apply_status)?,
            state => rollouts::set_state(plane.as_ref(), rollout, state, why, Some(&caller)).await,
        };
        fields::audit(call, &rollout.id, &caller);
        rollout.notes.extend((!is_shared).then(|| {
            "the store is unreachable: other replicas get this change once it is reachable \
                 again"
                .to_owned()
        }));
        Ok(Response::new(rollout))
    }
}
