//! Implements `TrafficService`, which lists the statistics by endpoint and by route.

use std::sync::Arc;

use breaker_core::BackendName;
use rampmeter_api::v1::{self, traffic_service_server::TrafficService};
use tonic::{Request, Response, Status};

use super::paging;
use crate::{
    api::lookup,
    grpc_errors,
    plane::Plane,
    reporting::traffic::{Reader, Row},
    state::{StateContext, config::ActiveConfig},
};

/// The `TrafficService` implementation.
pub(crate) struct Traffic(pub(crate) Arc<Plane>);

#[tonic::async_trait]
impl TrafficService for Traffic {
    async fn list_endpoints(
        &self,
        request: Request<v1::ListEndpointsRequest>,
    ) -> Result<Response<v1::ListEndpointsResponse>, Status> {
        let request = request.into_inner();
        let fleet = self.0.config().ok_or_else(grpc_errors::no_config)?;
        let backends = if request.backend.contains('/') {
            let name = lookup::backend(&fleet, &request.backend)?;
            Vec::from_iter(fleet.backend(&name).map(|(_, backend)| &backend.name))
        } else {
            backends_of(&fleet, &request.backend)?
        };
        let reader = Reader::new(self.0.as_ref(), &fleet);
        let rows = backends.iter().flat_map(|name| reader.endpoints(name));
        let filter = request.filter.to_lowercase();
        let rows =
            rows.filter(|row| contains(&row.name(), &filter) || contains(&row.endpoint, &filter));
        let rows = Vec::from_iter(rows);
        let mut response = v1::ListEndpointsResponse::default();
        response.total_size = rows.len() as u32;
        response.coverage = Some(reader.coverage(&backends));
        (response.endpoints, response.next_page_token) = page(
            rows,
            request.sort_by_name,
            request.page_size,
            &request.page_token,
        )?;
        Ok(Response::new(response))
    }

    async fn list_routes(
        &self,
        request: Request<v1::ListRoutesRequest>,
    ) -> Result<Response<v1::ListRoutesResponse>, Status> {
        let request = request.into_inner();
        let fleet = self.0.config().ok_or_else(grpc_errors::no_config)?;
        let backends = backends_of(&fleet, &request.service)?;
        let reader = Reader::new(self.0.as_ref(), &fleet);
        let services = fleet.file.services.keys().map(|name| name.as_str());
        let services = services.filter(|name| is_meant(name, &request.service));
        let rows = services.flat_map(|name| reader.routes(name));
        let filter = request.filter.to_lowercase();
        let rows = Vec::from_iter(rows.filter(|row| contains(&row.name(), &filter)));
        let mut response = v1::ListRoutesResponse::default();
        response.total_size = rows.len() as u32;
        response.coverage = Some(reader.coverage(&backends));
        (response.routes, response.next_page_token) = page(
            rows,
            request.sort_by_name,
            request.page_size,
            &request.page_token,
        )?;
        Ok(Response::new(response))
    }
}

fn is_meant(service: &str, asked: &str) -> bool {
    asked.is_empty() || service == asked
}

/// Returns a service's backends, or all backends if `service` is empty.
fn backends_of<'a>(fleet: &'a ActiveConfig, service: &str) -> Result<Vec<&'a BackendName>, Status> {
    if !service.is_empty() {
        lookup::known_service(fleet, service)?;
    }
    let names = fleet.backends().map(|(name, ..)| name);
    Ok(names
        .filter(|name| is_meant(name.service(), service))
        .collect())
}

fn contains(text: &str, lower_case: &str) -> bool {
    lower_case.is_empty() || text.to_lowercase().contains(lower_case)
}

/// Sorts the rows, and returns the page after `token` with the next page's token.
fn page<T: Row>(
    rows: Vec<T>,
    by_name: bool,
    size: u32,
    token: &str,
) -> Result<(Vec<T>, String), Status> {
    let key = if by_name { T::name } else { T::rank };
    let mut rows = Vec::from_iter(rows.into_iter().map(|row| (key(&row), row)));
    rows.sort_by(|a, b| a.0.cmp(&b.0));
    let (page, next) = paging::page(rows.into_iter(), |(key, _)| key, size, token)?;
    Ok((page.into_iter().map(|(_, row)| row).collect(), next))
}
