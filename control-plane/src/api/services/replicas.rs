//! Implements `ReplicaService`, through which agents compare replicas.

use std::sync::Arc;

use rampmeter_api::v1::{self, replica_service_server::ReplicaService};
use tonic::{Request, Response, Status};

use crate::{plane::Plane, state::stores};

pub(crate) struct Replicas(pub(crate) Arc<Plane>);

#[tonic::async_trait]
impl ReplicaService for Replicas {
    async fn survey(
        &self,
        request: Request<v1::SurveyRequest>,
    ) -> Result<Response<v1::SurveyResponse>, Status> {
        if let Some(seen) = &request.get_ref().seen {
            stores::record(self.0.as_ref(), seen);
        }
        let response = v1::SurveyResponse {
            status: Some((**self.0.replica_status.borrow()).clone()),
            store_available: *self.0.store_up.borrow(),
        };
        Ok(Response::new(response))
    }
}
