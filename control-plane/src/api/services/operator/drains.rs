//! Implements region drains, which take a region out of traffic for a limited time, for one service
//! or for all.

mod commit;

use std::collections::BTreeSet;

use fleet_rules::{
    ids::{RegionName, ServiceName},
    steering::Drain,
};
use rampmeter_api::{convert::steering, v1};
use tonic::{Code, Request, Status};

use super::{fields, standing::StoredService};
use crate::{
    api::{lookup, services::write_regions::move_writes},
    decisions::write_regions::{self, Change},
    grpc_errors,
    plane::Plane,
    reporting::what_if,
    state::{config::ActiveConfig, events::Caller},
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
    caller.broke_glass = checked.contains(&true);
    let wanted = standings.into_iter().zip(checked);
    let wanted = wanted.map(|(standing, break_glass)| {
        let drain = Drain {
            break_glass,
            ..drain.clone()
        };
        (standing.known, Some(drain))
    });
    let call = ("DrainRegion", &caller);
    let done = commit::all(plane, &fleet, &region, wanted.collect(), call).await?;
    let names = Vec::from_iter(done.iter().map(|(name, _)| name.to_string()));
    write_regions::catch_up(plane, &fleet).await;
    let changes = done.iter().filter_map(|(name, before)| {
        let is_extended = before.as_ref().is_some_and(|before| before.expires > now);
        let follows_role = fleet.file.services[name].role_check.is_some();
        write_regions::after_drain(plane, &fleet, name, (&region, is_extended))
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
    let wanted = drained.into_iter().map(|known| (known, None)).collect();
    let done = commit::all(plane, &fleet, &region, wanted, ("ClearDrain", &caller)).await?;
    let services = Vec::from_iter(done.iter().map(|(name, _)| name.to_string()));
    let changes = done.iter().map(|(name, _)| name);
    let changes =
        changes.flat_map(|name| write_regions::after_undrain(plane, &fleet, name, &region));
    let changes = changes.collect();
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
