//! Implements `OperatorService`, through which operators change the fleet. Each change is recorded
//! as an event with its actor, reason and address, and in the audit log.

pub(super) mod configs;
pub(super) mod drains;
mod drills;
pub(super) mod fields;
mod overrides;
mod plans;
mod standing;

use std::sync::Arc;

use rampmeter_api::v1::{self, operator_service_server::OperatorService};
use tonic::{Request, Response, Status};

use crate::plane::Plane;

/// The `OperatorService` implementation.
#[derive(Clone)]
pub struct Operator {
    plane: Arc<Plane>,
}

impl Operator {
    /// Creates the service for this replica.
    pub fn new(plane: Arc<Plane>) -> Self {
        Self { plane }
    }
}

#[tonic::async_trait]
impl OperatorService for Operator {
    async fn apply_config(
        &self,
        request: Request<v1::ApplyConfigRequest>,
    ) -> Result<Response<v1::ApplyConfigResponse>, Status> {
        let applied = configs::apply(&self.plane, request).await;
        applied.map(Response::new)
    }

    async fn get_config(
        &self,
        request: Request<v1::GetConfigRequest>,
    ) -> Result<Response<v1::GetConfigResponse>, Status> {
        let found = configs::get(&self.plane, request).await;
        found.map(Response::new)
    }

    async fn override_backend(
        &self,
        request: Request<v1::OverrideBackendRequest>,
    ) -> Result<Response<v1::OverrideBackendResponse>, Status> {
        let set = crate::recovery::overrides::around(
            self.plane.as_ref(),
            overrides::set(&self.plane, request),
        )
        .await;
        set.map(Response::new)
    }

    async fn clear_override(
        &self,
        request: Request<v1::ClearOverrideRequest>,
    ) -> Result<Response<v1::ClearOverrideResponse>, Status> {
        let cleared = crate::recovery::overrides::around(
            self.plane.as_ref(),
            overrides::clear(&self.plane, request),
        )
        .await;
        cleared.map(Response::new)
    }

    async fn drain_region(
        &self,
        request: Request<v1::DrainRegionRequest>,
    ) -> Result<Response<v1::DrainRegionResponse>, Status> {
        let drained = crate::recovery::overrides::around(
            self.plane.as_ref(),
            drains::set(&self.plane, request, false),
        )
        .await;
        drained.map(Response::new)
    }

    async fn clear_drain(
        &self,
        request: Request<v1::ClearDrainRequest>,
    ) -> Result<Response<v1::ClearDrainResponse>, Status> {
        let cleared = crate::recovery::overrides::around(
            self.plane.as_ref(),
            drains::clear(&self.plane, request),
        )
        .await;
        cleared.map(Response::new)
    }

    async fn approve_plan(
        &self,
        request: Request<v1::ApprovePlanRequest>,
    ) -> Result<Response<v1::ApprovePlanResponse>, Status> {
        let approved = plans::approve(&self.plane, request).await;
        approved.map(Response::new)
    }

    async fn start_drill(
        &self,
        request: Request<v1::StartDrillRequest>,
    ) -> Result<Response<v1::StartDrillResponse>, Status> {
        let started = drills::start(&self.plane, request).await;
        started.map(Response::new)
    }

    async fn stop_drill(
        &self,
        request: Request<v1::StopDrillRequest>,
    ) -> Result<Response<v1::StopDrillResponse>, Status> {
        let stopped = drills::stop(&self.plane, request).await;
        stopped.map(Response::new)
    }

    async fn drop_candidate(
        &self,
        request: Request<v1::DropCandidateRequest>,
    ) -> Result<Response<v1::DropCandidateResponse>, Status> {
        let dropped = configs::drop_candidate(&self.plane, request).await;
        dropped.map(Response::new)
    }
}
