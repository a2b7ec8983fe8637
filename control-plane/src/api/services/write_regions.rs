//! Implements `WriteRegionService`, and the moves of writes that drains and approvals make.

use std::{sync::Arc, time::Duration};

use rampmeter_api::{
    convert::duration_up_to,
    v1::{self, WriteMoveCause, WriteState, write_region_service_server::WriteRegionService},
};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::operator::fields;
use crate::{
    api::lookup,
    decisions::write_regions::{self, Change},
    grpc_errors,
    plane::Plane,
    state::{config::ActiveConfig, events::Caller},
};

/// How long writes are held for a role check, by default and at most. Clients rarely wait longer.
const WAIT: Duration = Duration::from_secs(30);
const LONGEST_WAIT: Duration = Duration::from_secs(300);

/// The most switches whose outcome an error lists.
const NAMED: usize = 3;

/// The `WriteRegionService` implementation.
pub(crate) struct WriteRegions(pub(crate) Arc<Plane>);

#[tonic::async_trait]
impl WriteRegionService for WriteRegions {
    async fn list_write_regions(
        &self,
        request: Request<v1::ListWriteRegionsRequest>,
    ) -> Result<Response<v1::ListWriteRegionsResponse>, Status> {
        let plane = self.0.as_ref();
        let fleet = plane.config().ok_or_else(grpc_errors::no_config)?;
        let asked = request.into_inner().service;
        if !asked.is_empty() {
            lookup::known_service(&fleet, &asked)?;
        }
        let names = fleet.file.services.keys();
        let names = names.filter(|name| asked.is_empty() || name.as_str() == asked);
        let services = names.filter_map(|name| write_regions::status(plane, &fleet, name));
        Ok(Response::new(v1::ListWriteRegionsResponse {
            services: services.collect(),
        }))
    }

    async fn move_write_region(
        &self,
        request: Request<v1::MoveWriteRegionRequest>,
    ) -> Result<Response<v1::MoveWriteRegionResponse>, Status> {
        let plane = self.0.as_ref();
        let from = fields::origin(&request);
        let asked = request.into_inner();
        let fleet = plane.config().ok_or_else(grpc_errors::no_config)?;
        lookup::known_service(&fleet, &asked.service)?;
        from.check_owns(plane, &asked.service)?;
        let found = fleet.file.services.get_key_value(asked.service.as_str());
        let (name, service) = found.ok_or_else(grpc_errors::no_config)?;
        if !service.has_write_region() {
            let why = match service.backends.len() {
                1 => "it has only one region",
                _ => "its regions are interchangeable; use `rampctl drain` to leave one",
            };
            let message = format!("{name} has no write region to move, because {why}");
            return Err(grpc_errors::precondition("NO_WRITE_REGION", message));
        }
        let mut regions = service.backends.keys();
        let region = regions.find(|region| region.as_str() == asked.region);
        if region.is_none() && !asked.region.is_empty() {
            let known = service.backends.keys().map(|region| region.as_str());
            return Err(grpc_errors::not_among("region", &asked.region, known));
        }
        let caller = fields::caller(&asked.actor, &asked.reason, from)?;
        let wait = asked
            .wait
            .map(|wait| duration_up_to("wait", Some(&wait), LONGEST_WAIT));
        let wait = (wait.unwrap_or(Ok(WAIT)))
            .map_err(|_| grpc_errors::invalid("wait", "must be from 0 to 5 minutes"))?;
        let request = write_regions::Request {
            cause: WriteMoveCause::Operator,
            caller: Some(&caller),
            force: asked.force,
            wait,
        };
        let change = write_regions::to_region(name, service, region);
        fields::audit("MoveWriteRegion", name.as_str(), &caller);
        let status = switch(plane, &fleet, vec![change], &request).await?.pop();
        let warnings = region.or(service.primary.as_ref()).and_then(|region| {
            let pops = fleet.file.pops.keys().filter(|pop| {
                let order = fleet.order(pop, name);
                !order.is_empty() && !order.contains(region)
            });
            let pops = Vec::from_iter(pops.map(|pop| pop.as_str())).join(", ");
            (!pops.is_empty()).then(|| {
                format!("these POPs reject the writes, because they do not list {region}: {pops}")
            })
        });
        Ok(Response::new(v1::MoveWriteRegionResponse {
            status,
            warnings: warnings.into_iter().collect(),
        }))
    }
}

/// Runs the switches that a drain or an approval implies, and returns a sentence on each.
pub(super) async fn move_writes(
    plane: &Plane,
    fleet: &ActiveConfig,
    changes: Vec<Change>,
    (cause, force): (WriteMoveCause, bool),
    caller: &Caller,
) -> Result<Vec<String>, Status> {
    if changes.is_empty() {
        return Ok(Vec::new());
    }
    let request = write_regions::Request {
        cause,
        caller: Some(caller),
        force,
        wait: WAIT,
    };
    let statuses = switch(plane, fleet, changes, &request).await?;
    let outcomes = statuses
        .iter()
        .filter_map(|status| last_switch(status).filter(|switch| switch.term() == term_of(status)));
    Ok(outcomes.map(|switch| switch.outcome.clone()).collect())
}

/// Begins switches and waits for them. Fails unless each is complete or waits for the role check.
async fn switch(
    plane: &Plane,
    fleet: &ActiveConfig,
    changes: Vec<Change>,
    request: &write_regions::Request<'_>,
) -> Result<Vec<v1::WriteRegionStatus>, Status> {
    let names = Vec::from_iter(changes.iter().map(|change| change.service.clone()));
    // A switch would be cancelled, and would replace one that another replica may have completed.
    let agents = write_regions::out_of_reach(plane, fleet, &names).join(", ");
    if !agents.is_empty() && !request.force {
        let message = format!(
            "no writes have moved, because replica {} cannot reach the store or these agents: \
             {agents}. Use another replica, or go on without them with `rampctl primary --force`",
            plane.name
        );
        return Err(grpc_errors::precondition("WRITES_NOT_MOVED", message));
    }
    let begun = write_regions::begin(plane, fleet, changes, request).await;
    begun.map_err(|error| grpc_errors::of_store(&error))?;
    let (begun, mut statuses, mut failures) = (Instant::now(), Vec::new(), Vec::new());
    for name in &names {
        statuses.extend(write_regions::until_settled(plane, fleet, name, begun).await);
    }
    for status in &statuses {
        let term = term_of(status);
        let cancelled = last_switch(status).filter(|one| one.cancelled && one.term() > term);
        failures.extend(cancelled.map(|switch| switch.outcome.clone()));
        if status.state() == WriteState::Switching {
            let name = &status.service;
            failures.push(format!(
                "the outcome for {name} is not known yet: see `rampctl primary {name}`"
            ));
        }
    }
    if failures.is_empty() {
        return Ok(statuses);
    }
    let more = failures.len().saturating_sub(NAMED);
    failures.truncate(NAMED);
    failures.extend((more > 0).then(|| format!("and {more} more: see `rampctl primary`")));
    let message = failures.join("; ");
    Err(grpc_errors::precondition("WRITES_NOT_MOVED", message))
}

fn term_of(status: &v1::WriteRegionStatus) -> u64 {
    status.decision.as_ref().map_or(0, v1::WriteRegion::term)
}

fn last_switch(status: &v1::WriteRegionStatus) -> Option<&v1::WriteSwitch> {
    status.decision.as_ref()?.switch.as_ref()
}
