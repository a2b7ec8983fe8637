//! Implements the read-only commands that show the state of the fleet. Also provides the paginated
//! queries that these commands share with `rampctl top`.

use crate::commands::MAX_PAGES;
use crate::commands::PAGE_SIZE;
use rampmeter_api::v1::{
    Backend, BreakerState, ExplainBackendRequest, GetFleetRequest, GetFleetResponse,
    GetServiceRequest, ListAgentsRequest, ListAgentsResponse, ListBackendsRequest,
    ListBackendsResponse, ListEventsRequest, ListHostsRequest, ListHostsResponse,
    ListRegionsRequest, ListServicesRequest, RegionOutage, WatchBackendsRequest,
};

use super::{Io, history, primary, traffic};
use crate::{
    cli::{Output, Rows, State},
    client::Client,
    failure::Failure,
    json,
    view::{
        self, access, agents, backends, changes, events, explain, graph, outages::Ongoing,
        services, status,
    },
};

/// The maximum number of events that the control plane includes in a backend's explanation.
const HISTORY: usize = 20;
/// The number of endpoints or routes that the page of a backend or service shows.
const WORST: u32 = 10;

pub(super) async fn show_status(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let fleet = fleet(client).await?;
    let open = match output {
        Output::Table if fleet.backends_open > 0 => some_open(client).await,
        _ => Vec::new(),
    };
    io.answer(output, &fleet, |fleet, eye| {
        status::render(fleet, &open, eye)
    })
}

/// Fetches the latest outage of each region. Returns an empty list on error, because `fleet.problems`
/// also mentions the ongoing outages.
pub(crate) async fn region_outages(client: &Client, fleet: &GetFleetResponse) -> Vec<RegionOutage> {
    // Every ongoing outage also appears in `fleet.problems`, so skip the call if that list is
    // empty.
    if fleet.problems.is_empty() {
        return Vec::new();
    }
    let request = client.request(ListRegionsRequest::default());
    let answer = client.regions().list_regions(request).await;
    let regions = answer.map_or_else(|_| Vec::new(), |answer| answer.into_inner().regions);
    regions.into_iter().filter_map(|one| one.outage).collect()
}

/// Fetches the first few backends whose breaker is open, so that `rampctl status` can list them by
/// name. Returns an empty list on error, because the status output still shows the number of open
/// breakers.
async fn some_open(client: &Client) -> Vec<Backend> {
    let request = client.request(ListBackendsRequest {
        states: vec![BreakerState::Open.into()],
        page_size: status::NAMED,
        ..ListBackendsRequest::default()
    });
    let answer = client.fleet().list_backends(request).await;
    answer.map_or_else(|_| Vec::new(), |answer| answer.into_inner().backends)
}

/// Fetches the fleet summary. Returns an error if the server is not a Rampmeter control plane.
pub(crate) async fn fleet(client: &Client) -> Result<GetFleetResponse, Failure> {
    let request = client.request(GetFleetRequest {});
    let fleet = client.answer(client.fleet().get_fleet(request).await)?;
    // Check that the server really is a control plane. An empty response from any gRPC server
    // decodes successfully, but a control plane always reports its version and at least one
    // replica.
    if fleet.version.is_empty() || fleet.replicas.is_empty() {
        return Err(client.unreachable(
            "the server is not a control plane: its response has no version or no replicas",
        ));
    }
    Ok(fleet)
}

/// Verifies that the server really is a control plane if `of_nothing` is true, which means that a
/// call has just returned an empty list. The check is needed because an empty response from any
/// other gRPC server would look like an empty fleet.
async fn be_sure(client: &Client, of_nothing: bool) -> Result<(), Failure> {
    if of_nothing {
        fleet(client).await?;
    }
    Ok(())
}

pub(super) async fn show_services(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let request = client.request(ListServicesRequest {});
    let answer = client.answer(client.fleet().list_services(request).await)?;
    be_sure(client, answer.services.is_empty()).await?;
    let backends = match output {
        Output::Table => list_backends(client, None, &[]).await?.backends,
        Output::Json => Vec::new(),
    };
    io.answer(output, &answer, |answer, eye| {
        services::list(&answer.services, &backends, eye)
    })
}

pub(crate) async fn show_service(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    name: String,
) -> Result<(), Failure> {
    let request = client.request(GetServiceRequest { name: name.clone() });
    let answer = client.answer(client.fleet().get_service(request).await)?;
    let routes = match output {
        Output::Table => traffic::routes(client, &name, &Rows::worst(WORST, ""))
            .await
            .ok(),
        Output::Json => None,
    };
    let writes = match output {
        Output::Table => primary::of_services(client, std::slice::from_ref(&name)).await,
        Output::Json => Vec::new(),
    };
    io.answer(output, &answer, |answer, eye| {
        let mut text = services::render(answer, writes.first(), eye);
        if let Some(routes) = routes.filter(|list| !list.routes.is_empty()) {
            let more = format!("run `rampctl routes {name}` for more");
            text += "\nRoutes, worst first\n";
            text += &view::traffic::routes(&routes, "  ", &more, eye);
        }
        text
    })
}

pub(super) async fn show_backends(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    service: Option<String>,
    states: &[State],
) -> Result<(), Failure> {
    let wanted = service.clone();
    let all = list_backends(client, service, states).await?;
    be_sure(client, all.backends.is_empty()).await?;
    let services = match output {
        Output::Table => {
            let request = client.request(ListServicesRequest {});
            let answer = client.answer(client.fleet().list_services(request).await)?;
            let mut services = answer.services;
            services.retain(|s| wanted.as_ref().is_none_or(|wanted| *wanted == s.name));
            services
        }
        Output::Json => Vec::new(),
    };
    let outages = match output {
        Output::Table => history::ongoing(client, &wanted.unwrap_or_default()).await,
        Output::Json => Ongoing::new(),
    };
    io.answer(output, &all, |all, eye| {
        backends::render(&all.backends, &outages, eye) + &services::refused_before(&services)
    })
}

pub(crate) async fn list_backends(
    client: &Client,
    service: Option<String>,
    states: &[State],
) -> Result<ListBackendsResponse, Failure> {
    let mut all = ListBackendsResponse::default();
    let mut request = ListBackendsRequest {
        service: service.unwrap_or_default(),
        states: states
            .iter()
            .map(|state| wire_state(*state).into())
            .collect(),
        page_size: PAGE_SIZE,
        page_token: String::new(),
    };
    for _ in 0..MAX_PAGES {
        let call = client
            .fleet()
            .list_backends(client.request(request.clone()))
            .await;
        let page = client.answer(call)?;
        all.backends.extend(page.backends);
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    Ok(all)
}

fn wire_state(state: State) -> BreakerState {
    match state {
        State::Closed => BreakerState::Closed,
        State::Open => BreakerState::Open,
        State::HalfOpen => BreakerState::HalfOpen,
    }
}

pub(crate) async fn show_explanation(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    name: String,
) -> Result<(), Failure> {
    let request = client.request(ExplainBackendRequest { name: name.clone() });
    let mut answer = client.answer(client.fleet().explain_backend(request).await)?;
    let service = match (output, name.split_once('/')) {
        (Output::Table, Some((service, _))) => service.to_owned(),
        _ => return io.answer(output, &answer, explain::render),
    };
    // Fetch the service's failover plan, to show this backend's share of the service's traffic. If
    // this call fails, the explanation is printed without the share.
    let request = client.request(GetServiceRequest { name: service });
    let service = client.fleet().get_service(request).await;
    let plan = service.ok().and_then(|answer| answer.into_inner().plan);
    let graph = history::graphs(client, &name, graph::HOUR).await.pop();
    let endpoints = traffic::endpoints(client, &name, &Rows::worst(WORST, ""))
        .await
        .ok();
    // If the backend's event history was cut off at its size limit, it may hold nothing but
    // repeated events about the breaker's trial requests. Fetch more events, so that older ones
    // appear once the repeats are combined.
    let shown = answer.history.len();
    if shown >= HISTORY {
        let request = ListEventsRequest {
            backend: name,
            page_size: PAGE_SIZE,
            ..ListEventsRequest::default()
        };
        if let Ok(more) = client.fleet().list_events(client.request(request)).await {
            answer.history = more.into_inner().events;
        }
    }
    let folded = events::folded(answer.history.drain(..).rev());
    answer.history = folded.into_iter().rev().take(shown).collect();
    io.answer(output, &answer, |answer, eye| {
        explain::with_more(
            answer,
            plan.as_ref(),
            graph.as_ref(),
            endpoints.as_ref(),
            eye,
        )
    })
}

pub(super) async fn show_agents(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    pop: Option<String>,
) -> Result<(), Failure> {
    let all = list_agents(client, pop).await?;
    be_sure(client, all.agents.is_empty()).await?;
    let mut hosts = list_hosts(client).await;
    let text = match output {
        Output::Table => {
            agents::render(&all.agents, &hosts, io.eye()) + &access::refused(&all.refused, io.eye())
        }
        Output::Json => {
            let mut listed = ListHostsResponse::default();
            listed.hosts.extend(
                all.agents
                    .iter()
                    .filter_map(|agent| hosts.remove(&agent.name)),
            );
            json::with_hosts(&all, &listed)?
        }
    };
    io.print(&text)
}

/// Fetches details about the machine that each agent runs on, keyed by agent name. The result is
/// empty if the control plane is too old to provide these details.
pub(crate) async fn list_hosts(client: &Client) -> agents::Hosts {
    let mut all = agents::Hosts::new();
    let mut request = ListHostsRequest {
        page_size: PAGE_SIZE,
        ..Default::default()
    };
    for _ in 0..MAX_PAGES {
        let page = client
            .machines()
            .list_hosts(client.request(request.clone()))
            .await;
        let page = page.map(tonic::Response::into_inner).unwrap_or_default();
        all.extend(
            page.hosts
                .into_iter()
                .map(|host| (host.agent.clone(), host)),
        );
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    all
}

pub(crate) async fn list_agents(
    client: &Client,
    pop: Option<String>,
) -> Result<ListAgentsResponse, Failure> {
    let mut all = ListAgentsResponse::default();
    let mut request = ListAgentsRequest {
        pop: pop.unwrap_or_default(),
        page_size: PAGE_SIZE,
        page_token: String::new(),
    };
    for _ in 0..MAX_PAGES {
        let call = client
            .fleet()
            .list_agents(client.request(request.clone()))
            .await;
        let page = client.answer(call)?;
        all.agents.extend(page.agents);
        all.refused.extend(page.refused);
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    Ok(all)
}

/// Prints backend changes as they happen. If the stream breaks, reconnects to any listed control
/// plane that is reachable.
pub(super) async fn watch(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    service: Option<String>,
) -> Result<(), Failure> {
    let service = service.unwrap_or_default();
    let mut client = client.clone();
    let mut shown = None;
    loop {
        let Err(failure) = watch_one(&client, output, io, &service, &mut shown).await;
        client = client.instead(failure).await?;
    }
}

async fn watch_one(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    service: &str,
    shown: &mut Option<changes::Shown>,
) -> Result<!, Failure> {
    let request = WatchBackendsRequest {
        service: service.to_owned(),
    };
    // The call has no deadline, because the stream runs until the user interrupts it.
    let call = client.fleet().watch_backends(request).await;
    let mut stream = client.answer(call)?;
    if output == Output::Table && shown.is_none() {
        io.print(&changes::headings(io.eye()))?;
    }
    let shown = shown.get_or_insert_default();
    loop {
        let message = stream
            .message()
            .await
            .map_err(|status| client.failure(&status))?;
        let change = message.ok_or_else(|| client.ended())?;
        match output {
            Output::Json => io.json_line(&change)?,
            Output::Table => {
                if let Some(line) = shown.line(change, io.eye()) {
                    io.print(&line)?;
                }
            }
        }
    }
}
