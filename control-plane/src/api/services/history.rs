//! Implements `HistoryService`, which returns past and ongoing outages, current incidents, and the
//! data for the dashboard's graphs.

use std::{sync::Arc, time::Duration};

use fleet_rules::{BackendName, Timestamp, ids::ServiceName};
use rampmeter_api::{
    convert::{duration_up_to, timestamp},
    store::{MovePeriod, OutageRecord},
    v1::{self, history_service_server::HistoryService},
};
use tonic::{Request, Response, Status};

use super::{fleet::decode, paging};
use crate::{
    api::lookup,
    grpc_errors,
    plane::Plane,
    reporting::{
        graphs,
        outages::{self, describe, moves, region, region_report},
        what_if,
    },
    state::{
        events,
        journal::{Record, time},
        store_calls,
    },
    store::{EVENTS_PAGE, EventQuery},
};

/// An outage's report includes the events from `BEFORE` its start until `AFTER` its end. Events
/// before the start may explain the outage, and events just after the end record the recovery.
const BEFORE: Duration = Duration::from_mins(5);
const AFTER: Duration = Duration::from_secs(10);

/// A region's report includes operators' actions on this many of the most affected backends.
const ACTIONS_OF: usize = 10;

/// A region's report includes this many events about each backend's endpoints.
const ENDPOINT_EVENTS: usize = 12;

/// The number of graph points per response page, which is about 1 MiB.
const POINTS: usize = 20_000;

/// An entry in the list of outages.
#[derive(Clone, Copy)]
enum Listed<'a> {
    Outage(&'a OutageRecord),
    Moves(&'a MovePeriod),
}

impl<'a> Listed<'a> {
    fn start_and_backend(self) -> (u64, &'a str) {
        match self {
            Self::Outage(outage) => (outage.start_ms, &outage.backend),
            Self::Moves(period) => (period.start_ms, &period.backend),
        }
    }

    fn wire(self, now: Timestamp) -> v1::Outage {
        match self {
            Self::Outage(outage) => outages::wire(outage, now),
            Self::Moves(period) => moves::wire(period, now),
        }
    }
}

/// The `HistoryService` implementation.
pub(super) struct History(pub(super) Arc<Plane>);

#[tonic::async_trait]
impl HistoryService for History {
    async fn list_outages(
        &self,
        request: Request<v1::ListOutagesRequest>,
    ) -> Result<Response<v1::ListOutagesResponse>, Status> {
        let request = request.into_inner();
        let size = paging::size(request.page_size)?;
        let name = request.name.as_str();
        let now = self.0.clock.now();
        let mut response = v1::ListOutagesResponse::default();
        {
            let tables = self.0.journal.lock();
            let outages = tables.outages.all();
            let outages = outages.filter(|o| !(request.ongoing && o.end_ms > 0));
            let periods = tables.move_periods.all().filter(|_| !request.ongoing);
            let all = outages
                .map(Listed::Outage)
                .chain(periods.map(Listed::Moves));
            let found = all.filter_map(|listed| {
                let (start_ms, backend) = listed.start_and_backend();
                let is_named =
                    name.is_empty() || backend == name || backend.split('/').next() == Some(name);
                is_named.then(|| (format!("{:020} {backend}", u64::MAX - start_ms), listed))
            });
            let mut found = Vec::from_iter(found);
            found.sort_by(|a, b| a.0.cmp(&b.0));
            let (page, next) = paging::page(
                found.into_iter(),
                |o| &o.0,
                size as u32,
                &request.page_token,
            )?;
            response.outages = page.iter().map(|(_, listed)| listed.wire(now)).collect();
            response.next_page_token = next;
        }
        if response.outages.is_empty() && request.page_token.is_empty() {
            self.check_name(name)?;
        }
        Ok(Response::new(response))
    }

    async fn get_outage(
        &self,
        request: Request<v1::GetOutageRequest>,
    ) -> Result<Response<v1::GetOutageResponse>, Status> {
        let plane = &self.0;
        let id = request.into_inner().id;
        let mut response = v1::GetOutageResponse::default();
        let of_region = plane.journal.lock().region_outages.get(&id).cloned();
        if let Some(outage) = of_region.or_else(|| region::latest(&plane.journal, &id)) {
            let records = region::backend_outages(&plane.journal, &outage);
            let actions = self.actions(&records).await;
            response.markdown = region_report::markdown(&outage, &records, actions.as_deref());
            return Ok(Response::new(response));
        }
        let found = {
            let outages = &plane.journal.lock().outages;
            let latest = || outages.of(&id).next_back();
            outages.get(&id).or_else(latest).cloned()
        };
        let Some(record) = found else {
            if let Some(response) = self.move_report(&id).await {
                return Ok(Response::new(response));
            }
            let name = id.split('@').next().unwrap_or_default();
            if !plane.config().is_some_and(|fleet| {
                what_if::regions(&fleet)
                    .iter()
                    .any(|region| region.as_str() == name)
            }) {
                self.check_name(name)?;
            }
            let known = std::iter::empty();
            return Err(grpc_errors::not_found(
                "outage",
                &id,
                known,
                "rampctl outages",
            ));
        };
        let events = self.events(&record).await;
        let now = plane.clock.now();
        response.markdown = describe::markdown(&record, events.as_deref(), now);
        if let Some(v1::RegionOutage { summary, id, .. }) = region::around(&plane.journal, &record)
        {
            let lead = format!("\n\n**{summary}** (`rampctl outage {id}`).\n\n");
            response.markdown = response.markdown.replacen("\n\n", &lead, 1);
        }
        response.events = events.unwrap_or_default();
        response.outage = Some(outages::wire(&record, now));
        Ok(Response::new(response))
    }

    async fn list_incidents(
        &self,
        _: Request<v1::ListIncidentsRequest>,
    ) -> Result<Response<v1::ListIncidentsResponse>, Status> {
        let response = v1::ListIncidentsResponse {
            incidents: self.0.reporting.incidents.list(),
        };
        Ok(Response::new(response))
    }

    async fn list_graphs(
        &self,
        request: Request<v1::ListGraphsRequest>,
    ) -> Result<Response<v1::ListGraphsResponse>, Status> {
        let plane = &self.0;
        let request = request.into_inner();
        let fleet = plane.config().ok_or_else(grpc_errors::no_config)?;
        let span = request.span.map_or(Ok(graphs::KEPT), |span| {
            let span = duration_up_to("span", Some(&span), graphs::KEPT);
            span.map_err(|error| Status::invalid_argument(error.to_string()))
        })?;
        let names = match request.backend.as_str() {
            "" => plane.reporting.graphs.names(),
            name => vec![lookup::backend(&fleet, name)?],
        };
        let since = plane.clock.now() - span;
        let mut response = v1::ListGraphsResponse::default();
        let mut points = 0;
        for name in names
            .iter()
            .filter(|name| *name.as_str() > *request.page_token)
        {
            let graph = v1::Graph {
                backend: name.to_string(),
                configure_time: Some(timestamp(fleet.since(name))),
                points: plane
                    .reporting
                    .graphs
                    .points(name, since.max(fleet.since(name))),
            };
            points += graph.points.len().max(1);
            response.graphs.push(graph);
            if points >= POINTS {
                response.next_page_token = name.to_string();
                break;
            }
        }
        Ok(Response::new(response))
    }
}

fn is_about_endpoints(event: &v1::Event) -> bool {
    use v1::EventKind::{EndpointHealthy, EndpointUnhealthy};
    matches!(event.kind(), EndpointHealthy | EndpointUnhealthy)
}

impl History {
    /// Reports on the period of moved requests with this ID, or on the latest one of this backend.
    async fn move_report(&self, id: &str) -> Option<v1::GetOutageResponse> {
        let period = {
            let periods = &self.0.journal.lock().move_periods;
            periods
                .get(id)
                .or_else(|| periods.of(id).next_back())
                .cloned()
        }?;
        let events = self.events(&moves::as_outage(&period)).await;
        let now = self.0.clock.now();
        let response = v1::GetOutageResponse {
            markdown: moves::words::markdown(&period, events.as_deref(), now),
            events: events.unwrap_or_default(),
            outage: Some(moves::wire(&period, now)),
        };
        Some(response)
    }

    /// Checks that `name` is a configured backend or service. Call this only if no outages were
    /// found for the name, because a backend that has been removed can still have outage records.
    fn check_name(&self, name: &str) -> Result<(), Status> {
        match self.0.config().filter(|_| !name.is_empty()) {
            None => Ok(()),
            Some(fleet) if name.contains('/') => lookup::backend(&fleet, name).map(drop),
            Some(fleet) => lookup::known_service(&fleet, name),
        }
    }

    /// Returns the operators' actions, configuration changes and lost endpoints around the first few
    /// `outages`, or `None` if the store is unreachable.
    async fn actions(&self, outages: &[OutageRecord]) -> Option<Vec<v1::Event>> {
        let mut actions = Vec::new();
        for outage in outages.iter().take(ACTIONS_OF) {
            let events = self.events(outage).await?.into_iter();
            let events = events.filter_map(|folded| folded.event);
            let (of_endpoints, others): (Vec<_>, Vec<_>) = events.partition(is_about_endpoints);
            let during = of_endpoints.into_iter();
            let during =
                during.filter(|one| time(one.event_time) >= outages::start(outage) - AFTER);
            actions.extend(during.take(ENDPOINT_EVENTS));
            actions.extend(others.into_iter().filter(|event| {
                !event.actor_reason.is_empty() || event.kind() == v1::EventKind::ConfigApplied
            }));
        }
        Some(actions)
    }

    /// Returns the events of an outage's backend and service, and the configuration changes around
    /// it. Returns `None` if the store is unreachable.
    async fn events(&self, outage: &OutageRecord) -> Option<Vec<v1::FoldedEvent>> {
        let backend = BackendName::parse(&outage.backend).ok()?;
        let service = ServiceName::new(backend.service()).ok()?;
        let start = outages::start(outage);
        let during = start - BEFORE..=outage.time() + AFTER;
        let mut events = Vec::new();
        for (backend, service) in [(Some(backend), None), (None, Some(service))] {
            let query = EventQuery {
                backend,
                service,
                limit: EVENTS_PAGE,
                before: None,
            };
            events.extend(
                decode(&events::read_page(self.0.as_ref(), query).await.ok()?.events)
                    .into_iter()
                    .rev(),
            );
        }
        // Of the events from well before the outage, keep operators' actions and lost endpoints.
        events.retain(|event| {
            time(event.event_time) >= start - AFTER
                || !event.actor_reason.is_empty()
                || is_about_endpoints(event)
        });
        let config = store_calls::measure(&self.0.metrics, "config", self.0.store.config())
            .await
            .ok()?;
        let changes = config.into_iter().flat_map(|config| config.changes);
        events.extend(changes.map(|change| v1::Event {
            kind: v1::EventKind::ConfigApplied.into(),
            event_time: Some(timestamp(change.applied)),
            summary: format!(
                "revision {} of the fleet file was applied, from {}",
                change.revision, change.source
            ),
            actor: change.actor,
            actor_reason: change.reason,
            ..v1::Event::default()
        }));
        events.retain(|event| during.contains(&time(event.event_time)));
        events.sort_by_key(|event| time(event.event_time));
        let mut folded = rampmeter_api::fold(events);
        folded.sort_by_key(|event| time(event.first_time));
        Some(folded)
    }
}
