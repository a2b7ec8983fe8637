//! Implements `HostService`, which lists the machines that agents run on.

use std::sync::Arc;

use rampmeter_api::v1::{self, host_service_server::HostService};
use tonic::{Request, Response, Status};

use super::paging;
use crate::plane::Plane;

/// The `HostService` implementation.
pub(super) struct Hosts(pub(super) Arc<Plane>);

#[tonic::async_trait]
impl HostService for Hosts {
    async fn list_hosts(
        &self,
        request: Request<v1::ListHostsRequest>,
    ) -> Result<Response<v1::ListHostsResponse>, Status> {
        let request = request.get_ref();
        let hosts = &self.0.journal.lock().hosts;
        let (page, next) = paging::page(
            hosts.all(),
            |host| &host.agent,
            request.page_size,
            &request.page_token,
        )?;
        let response = v1::ListHostsResponse {
            hosts: page.into_iter().cloned().collect(),
            next_page_token: next,
        };
        Ok(Response::new(response))
    }
}
