//! Implements `TrafficService`, which lists the statistics by endpoint and by route.

use std::sync::Arc;

use rampmeter_api::v1::{self, traffic_service_server::TrafficService};
use tonic::{Request, Response, Status};

use super::paging;
use crate::{
    api::lookup,
    grpc_errors,
    plane::Plane,
    reporting::traffic::{Reader, Row},
    state::config::ActiveConfig,
};

/// The maximum length of a filter in bytes, because each of its words is looked up in every row.
const MAX_FILTER: usize = 200;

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
        let all = fleet.backends().map(|(name, ..)| name);
        let backends = if request.backend.contains('/') {
            let asked = lookup::backend(&fleet, &request.backend)?;
            Vec::from_iter(all.filter(|name| **name == asked))
        } else {
            let services = services(&fleet, &request.backend)?;
            Vec::from_iter(all.filter(|name| services.binary_search(&name.service()).is_ok()))
        };
        let reader = Reader::new(self.0.as_ref(), &fleet);
        let rows = backends.iter().flat_map(|name| reader.endpoints(name));
        let rows = select(rows, &request.filter, request.sort_by_name)?;
        let mut response = v1::ListEndpointsResponse {
            total_size: rows.len() as u32,
            coverage: Some(reader.endpoint_coverage(&backends)),
            ..Default::default()
        };
        (response.endpoints, response.next_page_token) =
            page(rows, request.page_size, &request.page_token)?;
        Ok(Response::new(response))
    }

    async fn list_routes(
        &self,
        request: Request<v1::ListRoutesRequest>,
    ) -> Result<Response<v1::ListRoutesResponse>, Status> {
        let sight = super::operator::configs::sight(&self.0, &request);
        let request = request.into_inner();
        let fleet = self.0.config().ok_or_else(grpc_errors::no_config)?;
        let services = services(&fleet, &request.service)?;
        let reader = Reader::new(self.0.as_ref(), &fleet);
        let rows = services.iter().flat_map(|name| reader.routes(name, &sight));
        let rows = select(rows, &request.filter, request.sort_by_name)?;
        let mut response = v1::ListRoutesResponse {
            total_size: rows.len() as u32,
            coverage: Some(reader.route_coverage(&services)),
            ..Default::default()
        };
        let priorities = crate::reporting::priorities::rates(
            self.0.as_ref(),
            &request.service,
            self.0.clock.now(),
        );
        response.priorities = priorities.map(|rates| rates.wire(std::convert::identity));
        (response.routes, response.next_page_token) =
            page(rows, request.page_size, &request.page_token)?;
        Ok(Response::new(response))
    }
}

/// Returns the service that was asked for, or all services, sorted, if `asked` is empty.
fn services<'a>(fleet: &'a ActiveConfig, asked: &'a str) -> Result<Vec<&'a str>, Status> {
    if asked.is_empty() {
        let all = fleet.file.services.keys();
        return Ok(all.map(|name| name.as_str()).collect());
    }
    lookup::known_service(fleet, asked)?;
    Ok(vec![asked])
}

/// Returns the rows that contain all words of `filter`, sorted, each with its sort key.
fn select<T: Row>(
    rows: impl Iterator<Item = T>,
    filter: &str,
    by_name: bool,
) -> Result<Vec<(String, T)>, Status> {
    if filter.len() > MAX_FILTER {
        let message = format!("must be at most {MAX_FILTER} bytes long");
        return Err(grpc_errors::invalid("filter", message));
    }
    let filter = filter.to_lowercase();
    let is_wanted = |row: &T| {
        let text = row.text().to_lowercase();
        filter.split_whitespace().all(|word| text.contains(word))
    };
    let key = if by_name { T::name } else { T::rank };
    let rows = rows.filter(|row| filter.is_empty() || is_wanted(row));
    let mut rows = Vec::from_iter(rows.map(|row| (key(&row), row)));
    rows.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(rows)
}

/// Returns the rows after the sort key `token`, and the next page's token.
fn page<T>(rows: Vec<(String, T)>, size: u32, token: &str) -> Result<(Vec<T>, String), Status> {
    let (page, next) = paging::page(rows.into_iter(), |(key, _)| key, size, token)?;
    Ok((page.into_iter().map(|(_, row)| row).collect(), next))
}

#[cfg(test)]
mod tests;
