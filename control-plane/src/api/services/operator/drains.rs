//! Implements region drains, which take a region out of traffic for a limited time, for one service
//! or for all.

use std::{collections::BTreeSet, sync::Arc};

use fleet_rules::{
    ids::{RegionName, ServiceName},
    steering::{Drain, SteeringInput, SteeringSettings},
};
use rampmeter_api::{convert::steering, v1};
use tonic::{Code, Request, Status};

use super::{fields, standing::StoredService};
use crate::{
    api::{lookup, services::write_regions::move_writes},
    decisions::{
        commit::{ATTEMPTS, Attempt, ServiceRecord},
        write_regions::{self, Change},
    },
    grpc_errors,
    plane::Plane,
    recovery::overrides,
    reporting::what_if,
    state::{
        config::{self, ActiveConfig},
        events::Caller,
    },
};

/// When a region drain is rejected for several services, the error message lists at most this many
/// of the reasons.
const NAMED: usize = 5;

/// Drains a region for the requested services. With `only_movable`, services that have no other
/// region are skipped.
pub(in crate::api) async fn set(
    plane: &Plane,
    request: Request<v1::DrainRegionRequest>,
    only_movable: bool,
) -> Result<v1::DrainRegionResponse, Status> {
    let from = fields::origin(&request);
    let request = request.into_inner();
    let fleet = plane.config().ok_or_else(grpc_errors::no_config)?;
    let (region, mut services) = targets(&fleet, &request.region, &request.service)?;
    from.keep_own(plane, &mut services, |name| name.as_str())?;
    let (services, left): (Vec<_>, Vec<_>) = services
        .into_iter()
        .partition(|name| !only_movable || fleet.file.services[*name].backends.len() > 1);
    let left = Vec::from_iter(left.iter().map(|name| name.as_str())).join(", ");
    if services.is_empty() {
        return Err(grpc_errors::precondition(
            "DRAIN_REFUSED",
            format!("{region} is the only region of {left}; nothing was drained"),
        ));
    }
    let mut caller = fields::caller(&request.actor, &request.reason, from)?;
    let lasting = fields::expiry(request.expires_in.as_ref())?;
    let standings = StoredService::of_services(plane, &fleet, &services).await?;
    let now = plane.clock.now();
    let drain = Drain {
        actor: caller.actor.clone(),
        reason: caller.reason.clone(),
        created: now,
        expires: now + lasting,
        break_glass: false,
    };
    let checked = check_all(&standings, &region, request.break_glass, now)?;
    let ramping = standings
        .iter()
        .filter_map(|s| s.others_ramp(region.as_str(), now));
    let mut warnings: Vec<_> = ramping.collect();
    warnings.extend((!left.is_empty()).then(|| {
        format!("these services were not drained, because {region} is their only region: {left}")
    }));
    warnings.extend(shedding(
        what_if::loss(&plane.reporting, &fleet, &region, services.clone(), true).await,
    ));
    let mut done: Vec<(ServiceRecord, Option<Drain>)> = Vec::new();
    for (standing, break_glass) in standings.into_iter().zip(checked) {
        caller.broke_glass |= break_glass;
        let drain = Drain {
            break_glass,
            ..drain.clone()
        };
        let before = standing.known.steering.drains.get(&region).cloned();
        let put = put(plane, &fleet, standing.known, &region, Some(drain), &caller).await;
        match put {
            Ok(known) => done.push((known, before)),
            Err(error) => {
                undo(plane, &fleet, done, &region, &caller).await;
                return Err(error);
            }
        }
    }
    let names = done.iter().map(|(known, _)| known.name.as_str().to_owned());
    let names: Vec<_> = names.collect();
    let subject = format!("{region} of {}", names.join(", "));
    fields::audit("DrainRegion", &subject, &caller);
    write_regions::catch_up(plane, &fleet).await;
    let changes = done.iter().filter_map(|(known, before)| {
        let is_extended = before.as_ref().is_some_and(|before| before.expires > now);
        let follows_role = fleet.file.services[&known.name].role_check.is_some();
        write_regions::after_drain(plane, &fleet, &known.name, (&region, is_extended))
            .filter(|_| !follows_role)
    });
    let (changes, done) = (changes.collect(), format!("{region} is drained"));
    warnings.extend(follow(plane, &fleet, changes, request.break_glass, &caller, &done).await?);
    warnings.extend(unknown_writes(plane, &fleet, services.iter().copied()));
    let staying = services.iter();
    warnings.extend(staying.filter_map(|name| staying_writes(plane, &fleet, name, &region)));
    let drain = Drain {
        break_glass: caller.broke_glass,
        ..drain
    };
    Ok(v1::DrainRegionResponse {
        services: names,
        drain: Some(steering::drain(&region, &drain)),
        warnings,
    })
}

pub(super) async fn clear(
    plane: &Plane,
    request: Request<v1::ClearDrainRequest>,
) -> Result<v1::ClearDrainResponse, Status> {
    let from = fields::origin(&request);
    let request = request.into_inner();
    let fleet = plane.config().ok_or_else(grpc_errors::no_config)?;
    let (region, mut services) = targets(&fleet, &request.region, &request.service)?;
    from.keep_own(plane, &mut services, |name| name.as_str())?;
    let caller = fields::caller(&request.actor, &request.reason, from)?;
    let standings = StoredService::of_services(plane, &fleet, &services).await?;
    let known = standings.into_iter().map(|standing| standing.known);
    let drained: Vec<_> = known
        .filter(|known| known.steering.drains.contains_key(&region))
        .collect();
    if drained.is_empty() {
        let of = match request.service.as_str() {
            "" => String::new(),
            service => format!(" for {service}"),
        };
        let message = format!("{region} is not drained{of}");
        return Err(grpc_errors::precondition("NO_DRAIN", message));
    }
    write_regions::catch_up(plane, &fleet).await;
    let unknown = unknown_writes(plane, &fleet, drained.iter().map(|known| &known.name));
    let (mut services, mut changes) = (Vec::new(), Vec::new());
    for known in drained {
        let known = put(plane, &fleet, known, &region, None, &caller).await?;
        changes.extend(write_regions::after_undrain(
            plane,
            &fleet,
            &known.name,
            &region,
        ));
        services.push(known.name.as_str().to_owned());
    }
    let subject = format!("{region} of {}", services.join(", "));
    fields::audit("ClearDrain", &subject, &caller);
    let done = format!("the drain of {region} has ended");
    let mut warnings = follow(plane, &fleet, changes, false, &caller, &done).await?;
    warnings.extend(unknown);
    Ok(v1::ClearDrainResponse { services, warnings })
}

/// Moves the writes that a drain or its end concerns. `done` says what has happened even if that
/// fails.
async fn follow(
    plane: &Plane,
    fleet: &ActiveConfig,
    changes: Vec<Change>,
    force: bool,
    caller: &Caller,
    done: &str,
) -> Result<Vec<String>, Status> {
    let how = (v1::WriteMoveCause::Drain, force);
    let moved = move_writes(plane, fleet, changes, how, caller).await;
    moved.map_err(|error| {
        let message = format!("{done}, but {}", error.message());
        grpc_errors::precondition("WRITES_NOT_MOVED", message)
    })
}

/// Returns a warning if this replica cannot know where the writes of `services` are.
fn unknown_writes<'a>(
    plane: &Plane,
    fleet: &ActiveConfig,
    services: impl IntoIterator<Item = &'a ServiceName>,
) -> Option<String> {
    (!write_regions::out_of_reach(plane, fleet, services).is_empty()).then(|| {
        format!(
            "writes may stay in their region, because replica {} cannot reach the store and may \
             have missed a move: check `rampctl primary` at a replica that has agents",
            plane.name
        )
    })
}

/// Returns a warning if a service's writes stay in the drained `region`.
fn staying_writes(
    plane: &Plane,
    fleet: &ActiveConfig,
    name: &ServiceName,
    region: &RegionName,
) -> Option<String> {
    let service = fleet.file.services.get(name)?;
    let backend = &service.backends.get(region)?.name;
    let why = match service.role_check {
        Some(_) => "they follow its role check",
        None => "no other region can take them",
    };
    write_regions::is_write_region(plane, fleet, backend).then(|| {
        format!(
            "the writes of {name} stay in {region}, because {why}: move them with `rampctl \
             primary {name} REGION --reason \"...\"`"
        )
    })
}

/// Returns a warning for each service whose other regions lack the capacity for the drained
/// traffic.
fn shedding(loss: v1::PredictLossResponse) -> impl Iterator<Item = String> {
    loss.services.into_iter().filter_map(|loss| {
        let now = loss.now.filter(|now| now.fate() == v1::Fate::Shed)?;
        Some(format!("{}: {}", loss.service, now.summary))
    })
}

/// Looks up the region and the services that an operator's request names. An empty `service`
/// selects every service that has a backend in the region.
pub(in crate::api) fn targets<'a>(
    fleet: &'a ActiveConfig,
    region: &str,
    service: &str,
) -> Result<(RegionName, Vec<&'a ServiceName>), Status> {
    if region.is_empty() {
        let message = "must be set, for example \"us-east\"";
        return Err(grpc_errors::invalid("region", message));
    }
    let services = &fleet.file.services;
    let all: BTreeSet<_> = services.values().flat_map(|s| s.backends.keys()).collect();
    let known = all.iter().map(|region| region.as_str());
    let found = all.iter().find(|known| known.as_str() == region);
    let region = found.ok_or_else(|| grpc_errors::not_among("region", region, known))?;
    let in_region = services
        .iter()
        .filter(|(_, service)| service.backends.contains_key(*region));
    let chosen: Vec<_> = match service {
        "" => in_region.map(|(name, _)| name).collect(),
        service => {
            lookup::known_service(fleet, service)?;
            let one = in_region.map(|(name, _)| name);
            one.filter(|name| name.as_str() == service).collect()
        }
    };
    if chosen.is_empty() {
        let of = services.get(service).map(|s| &s.backends);
        let regions: Vec<_> = of.into_iter().flatten().map(|(r, _)| r.as_str()).collect();
        let message = format!(
            "{service} has no backend in {region}; its regions are {}",
            regions.join(", ")
        );
        return Err(grpc_errors::invalid("region", message));
    }
    Ok(((*region).clone(), chosen))
}

/// Runs the safety checks for all services before any of them is drained. Returns, for each
/// service, whether the drain is allowed only because the operator set `break_glass`.
fn check_all(
    standings: &[StoredService<'_>],
    region: &RegionName,
    break_glass: bool,
    now: fleet_rules::Timestamp,
) -> Result<Vec<bool>, Status> {
    let checked = standings.iter().map(|standing| {
        standing.may_drain(region.as_str(), now)?;
        standing.may_lose(region.as_str(), "draining it", break_glass, now)
    });
    let (allowed, refused): (Vec<_>, Vec<_>) = checked.partition(Result::is_ok);
    let refused = Vec::from_iter(refused.into_iter().filter_map(Result::err));
    let Some(first) = refused.first() else {
        return Ok(allowed.into_iter().flatten().collect());
    };
    if refused.len() == 1 || first.code() != Code::FailedPrecondition {
        return Err(first.clone());
    }
    let list = |text: fn(&Status) -> Option<String>| {
        let named = refused.iter().take(NAMED);
        let named = named.map(|one| text(one).unwrap_or_else(|| one.message().to_owned()));
        let more = (refused.len() > NAMED).then(|| format!("and {} more", refused.len() - NAMED));
        Vec::from_iter(named.chain(more)).join("; ") + "; nothing was drained"
    };
    let (problem, message) = (list(grpc_errors::overridable_problem), list(|_| None));
    Err(if problem == message {
        grpc_errors::precondition("DRAIN_REFUSED", message)
    } else {
        grpc_errors::overridable("DRAIN_REFUSED", &problem, message)
    })
}

/// Sets one service's drain of `region` in the store, or clears it if `drain` is `None`. Uses
/// compare-and-swap, and retries if the service's record changed concurrently.
async fn put(
    plane: &Plane,
    fleet: &ActiveConfig,
    mut known: ServiceRecord,
    region: &RegionName,
    drain: Option<Drain>,
    caller: &Caller,
) -> Result<ServiceRecord, Status> {
    let settings = settings(fleet, &known.name)?;
    for _ in 0..ATTEMPTS {
        let now = plane.clock.now();
        let input = SteeringInput::Drain(region.clone(), drain.clone());
        let attempt = known.try_commit(plane, &settings, input, now, Some(caller));
        match attempt.await.map_err(|e| grpc_errors::of_store(&e))? {
            Attempt::Done(_) | Attempt::Unchanged(_) => {
                overrides::note(
                    plane,
                    overrides::of_steering(&known.name, region, &known.steering),
                );
                plane.evaluation_queue.urge_services([known.name.clone()]);
                return Ok(known);
            }
            Attempt::Lost => {}
        }
    }
    Err(grpc_errors::too_fast(known.name.as_str()))
}

/// Rolls back a region drain that succeeded for only some services, by restoring the drain that
/// each of them had before, if any. A failure to roll back is only logged.
async fn undo(
    plane: &Plane,
    fleet: &Arc<ActiveConfig>,
    done: Vec<(ServiceRecord, Option<Drain>)>,
    region: &RegionName,
    caller: &Caller,
) {
    let caller = Caller {
        reason: "rolled back because the region could not be drained for all services".to_owned(),
        ..caller.clone()
    };
    for (known, before) in done {
        let service = known.name.clone();
        if let Err(error) = put(plane, fleet, known, region, before, &caller).await {
            tracing::error!(
                %service, %region, error = error.message(),
                "failed to roll back a drain, so it stays active until it expires"
            );
        }
    }
}

fn settings(fleet: &ActiveConfig, service: &ServiceName) -> Result<SteeringSettings, Status> {
    let service = fleet.file.services.get(service);
    service
        .map(config::settings)
        .ok_or_else(grpc_errors::no_config)
}
