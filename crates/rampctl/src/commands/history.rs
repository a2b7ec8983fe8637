//! Implements `rampctl outages` and `rampctl outage`.
//!
//! Also fetches outages, incidents and traffic graphs for other commands. Those fetches treat an
//! error as an empty result, so that the rest of the output still appears.

use std::time::Duration;

use rampmeter_api::v1::{
    GetOutageRequest, Graph, Incident, ListGraphsRequest, ListIncidentsRequest, ListOutagesRequest,
    Outage,
};

use super::Io;
use crate::commands::PAGE_SIZE;
use crate::{cli::Output, client::Client, failure::Failure, view::outages};

/// The maximum number of pages to fetch when a command adds outages or graphs to its output.
const MAX_PAGES: usize = 20;

pub(super) async fn list(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    name: Option<String>,
    limit: u32,
) -> Result<(), Failure> {
    let request = ListOutagesRequest {
        name: name.unwrap_or_default(),
        page_size: limit,
        ..Default::default()
    };
    let answer = client.answer(client.history().list_outages(client.request(request)).await)?;
    io.answer(output, &answer, |answer, eye| {
        outages::list(&answer.outages, eye)
    })?;
    if answer.outages.is_empty() {
        writeln!(io.notes, "no outages")?;
    }
    Ok(())
}

pub(super) async fn show(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    id: String,
) -> Result<(), Failure> {
    let request = GetOutageRequest { id };
    let answer = client.answer(client.history().get_outage(client.request(request)).await)?;
    io.answer(output, &answer, |answer, _| {
        fleet_rules::text::escape_lines(&answer.markdown).into_owned()
    })
}

/// Fetches the ongoing outages of the backend or service `name`, or of the whole fleet if `name` is
/// empty.
pub(crate) async fn ongoing(client: &Client, name: &str) -> outages::Ongoing {
    let mut request = ListOutagesRequest {
        name: name.to_owned(),
        ongoing: true,
        page_size: PAGE_SIZE,
        ..Default::default()
    };
    let mut all: Vec<Outage> = Vec::new();
    for _ in 0..MAX_PAGES {
        let page = client
            .history()
            .list_outages(client.request(request.clone()))
            .await;
        let page = page.map(tonic::Response::into_inner).unwrap_or_default();
        all.extend(page.outages);
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    all.into_iter()
        .map(|outage| (outage.backend.clone(), outage))
        .collect()
}

/// Fetches the current incidents, the most severe first.
pub(crate) async fn incidents(client: &Client) -> Vec<Incident> {
    let request = client.request(ListIncidentsRequest::default());
    let response = client.history().list_incidents(request).await;
    response.map_or_else(|_| Vec::new(), |response| response.into_inner().incidents)
}

/// Fetches the traffic graph of `backend`, or of every backend if `backend` is empty.
pub(crate) async fn graphs(client: &Client, backend: &str, span: Duration) -> Vec<Graph> {
    let mut request = ListGraphsRequest {
        backend: backend.to_owned(),
        span: span.try_into().ok(),
        ..Default::default()
    };
    let mut all = Vec::new();
    for _ in 0..MAX_PAGES {
        let page = client
            .history()
            .list_graphs(client.request(request.clone()))
            .await;
        let page = page.map(tonic::Response::into_inner).unwrap_or_default();
        all.extend(page.graphs);
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    all
}
