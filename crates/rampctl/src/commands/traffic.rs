//! Implements `rampctl endpoints` and `rampctl routes`, and fetches their rows for other commands.

use rampmeter_api::v1::{
    ListEndpointsRequest, ListEndpointsResponse, ListRoutesRequest, ListRoutesResponse,
};

use super::Io;
use crate::commands::MAX_PAGES;
use crate::commands::PAGE_SIZE;
use crate::{
    cli::{Output, Rows},
    client::Client,
    failure::Failure,
    view::traffic,
};

const MORE: &str = "use --filter, --limit or --all";

pub(super) async fn show_endpoints(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    backend: Option<String>,
    rows: Rows,
) -> Result<(), Failure> {
    let list = endpoints(client, &backend.unwrap_or_default(), &rows).await?;
    io.answer(output, &list, |list, eye| {
        traffic::endpoints(list, "", MORE, eye)
    })
}

pub(super) async fn show_routes(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    service: Option<String>,
    rows: Rows,
) -> Result<(), Failure> {
    let list = routes(client, &service.unwrap_or_default(), &rows).await?;
    io.answer(output, &list, |list, eye| {
        traffic::routes(list, "", MORE, eye)
    })
}

/// Fetches the endpoints of a backend or service, or of the whole fleet if `backend` is empty.
pub(crate) async fn endpoints(
    client: &Client,
    backend: &str,
    rows: &Rows,
) -> Result<ListEndpointsResponse, Failure> {
    let mut request = ListEndpointsRequest {
        backend: backend.to_owned(),
        filter: rows.filter.clone().unwrap_or_default(),
        ..Default::default()
    };
    (request.page_size, request.sort_by_name) = (page_size(rows), rows.all);
    let mut list = ListEndpointsResponse::default();
    for _ in 0..MAX_PAGES {
        let call = client.request(request.clone());
        let mut earlier = list.endpoints;
        list = client.answer(client.traffic().list_endpoints(call).await)?;
        earlier.append(&mut list.endpoints);
        list.endpoints = earlier;
        if !rows.all || list.next_page_token.is_empty() {
            break;
        }
        request.page_token.clone_from(&list.next_page_token);
    }
    Ok(list)
}

/// Fetches the routes of a service, or of all services if `service` is empty.
pub(crate) async fn routes(
    client: &Client,
    service: &str,
    rows: &Rows,
) -> Result<ListRoutesResponse, Failure> {
    let mut request = ListRoutesRequest {
        service: service.to_owned(),
        filter: rows.filter.clone().unwrap_or_default(),
        ..Default::default()
    };
    (request.page_size, request.sort_by_name) = (page_size(rows), rows.all);
    let mut list = ListRoutesResponse::default();
    for _ in 0..MAX_PAGES {
        let call = client.request(request.clone());
        let mut earlier = list.routes;
        list = client.answer(client.traffic().list_routes(call).await)?;
        earlier.append(&mut list.routes);
        list.routes = earlier;
        if !rows.all || list.next_page_token.is_empty() {
            break;
        }
        request.page_token.clone_from(&list.next_page_token);
    }
    Ok(list)
}

fn page_size(rows: &Rows) -> u32 {
    if rows.all { PAGE_SIZE } else { rows.limit }
}
