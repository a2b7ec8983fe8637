//! Starts and stops drills. A drill simulates a failure of one backend for a limited time, to
//! rehearse failover.

use std::{collections::BTreeSet, ops::RangeInclusive, time::Duration};

use fleet_config::Kind;
use fleet_rules::{
    BackendName, PopId,
    ids::ServiceName,
    steering::{
        AbortConditions, Drill, DrillReport, DrillState, Fault, SteeringInput, SteeringSettings,
    },
};
use rampmeter_api::{convert::steering, v1};
use tonic::{Request, Status};

use super::{
    fields,
    standing::{StoredService, may_reject_writes},
};
use crate::{
    api::lookup,
    decisions::{
        commit::{ATTEMPTS, Attempt},
        drills,
    },
    grpc_errors,
    plane::Plane,
    state::{
        commands,
        config::{self, ActiveConfig},
        events::{self, Caller},
    },
};

/// The allowed range for the duration of a drill (a simulated backend failure). A shorter drill
/// would end before the failure is detected, and a longer one might be forgotten.
const LASTING: RangeInclusive<Duration> = Duration::from_secs(5)..=Duration::from_secs(3600);

/// The allowed range for two settings of a drill: the delay that it injects into requests, and the
/// latency at which it is aborted.
const LATE: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_secs(60);

/// The allowed range for the grace period, during which a drill's abort conditions are not checked.
const GRACE: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_secs(60);

const DEFAULT_GRACE: Duration = Duration::from_secs(3);
const DEFAULT_MIN_SUCCESS_RATE: f64 = 0.5;
const DEFAULT_SUCCESS_RATE: f64 = 0.99;

pub(super) async fn start(
    plane: &Plane,
    request: Request<v1::StartDrillRequest>,
) -> Result<v1::StartDrillResponse, Status> {
    let from = fields::origin(&request);
    let request = request.into_inner();
    let fleet = plane.config().ok_or_else(grpc_errors::no_config)?;
    let asked = CheckedDrill::read(&fleet, &request)?;
    from.check_owns(plane, asked.backend.as_str())?;
    let mut caller = fields::caller(&request.actor, &request.reason, from)?;
    let (service, settings) = service(&fleet, &asked.backend)?;
    let agents = plane.peers.agents();
    if !agents.is_empty()
        && agents
            .iter()
            .all(|(_, agent)| !Kind::of(&agent.version).can().reads_fleet_file)
    {
        return Err(grpc_errors::precondition(
            "NO_AGENT_DRILLS",
            "all agents are Envoys or HAProxys, which cannot run a drill: drain the region instead"
                .to_owned(),
        ));
    }
    for _ in 0..ATTEMPTS {
        // Repeat the safety checks on every attempt to store the drill, because another replica may
        // have made a change that now forbids the drill.
        let standing = StoredService::of_service(plane, &fleet, service).await?;
        let now = plane.clock.now();
        standing.may_drill(asked.backend.region(), now)?;
        caller.broke_glass = may_reject_writes(
            plane,
            &fleet,
            &asked.backend,
            "a drill there",
            request.break_glass,
        )?;
        let drill = Drill {
            id: events::id(now.as_millis()),
            backend: asked.backend.clone(),
            fault: asked.fault,
            share: asked.share,
            pops: asked.pops.clone(),
            guard: asked.guard,
            success_rate: asked.success_rate,
            state: DrillState::Running,
            actor: caller.actor.clone(),
            reason: caller.reason.clone(),
            started: now,
            ends: now + asked.lasting,
            report: DrillReport::default(),
        };
        let mut known = standing.known;
        let input = SteeringInput::StartDrill(Box::new(drill.clone()));
        let attempt = known.try_commit(plane, &settings, input, now, Some(&caller));
        if let Attempt::Done(_) = attempt.await.map_err(|e| grpc_errors::of_store(&e))? {
            plane.evaluation_queue.urge_services([service.clone()]);
            let target = format!("{service} {}", drill.id);
            commands::note(plane, commands::STARTED_DRILL, target);
            let subject = format!("{} {}", drill.backend, drill.id);
            fields::audit("StartDrill", &subject, &caller);
            let drill = Some(steering::drill(&drill));
            return Ok(v1::StartDrillResponse { drill });
        }
    }
    Err(grpc_errors::too_fast(service.as_str()))
}

pub(super) async fn stop(
    plane: &Plane,
    request: Request<v1::StopDrillRequest>,
) -> Result<v1::StopDrillResponse, Status> {
    let from = fields::origin(&request);
    let request = request.into_inner();
    let fleet = plane.config().ok_or_else(grpc_errors::no_config)?;
    let backend = backend_of(plane, &request.id)?;
    from.check_owns(plane, backend.as_str())?;
    let caller = fields::caller(&request.actor, &request.reason, from)?;
    let drill = end(plane, &fleet, &backend, &request.id, &caller).await?;
    commands::note(plane, commands::IRREVERSIBLE, backend.to_string());
    fields::audit("StopDrill", &format!("{backend} {}", drill.id), &caller);
    let drill = Some(steering::drill(&drill));
    Ok(v1::StopDrillResponse { drill })
}

/// Stops the running drill `id` and returns its final state. Updates the store by compare-and-swap,
/// and retries if the service's record changed concurrently.
async fn end(
    plane: &Plane,
    fleet: &ActiveConfig,
    backend: &BackendName,
    id: &str,
    caller: &Caller,
) -> Result<Drill, Status> {
    let (service, settings) = service(fleet, backend)?;
    let mut known = StoredService::of_service(plane, fleet, service)
        .await?
        .known;
    for _ in 0..ATTEMPTS {
        let drill = known
            .steering
            .running_drill()
            .filter(|drill| drill.id == id);
        let Some(drill) = drill else {
            let message = format!("drill {id} of {service} has already ended");
            return Err(grpc_errors::precondition("NO_DRILL_RUNS", message));
        };
        let seen = plane.snapshots.services.get(service.as_str());
        let figures = seen.map(|seen| seen.figures.clone()).unwrap_or_default();
        let seen = drills::observe(plane, fleet, drill, &figures);
        let now = plane.clock.now();
        let input = SteeringInput::EndDrill(DrillState::Stopped, &seen);
        let attempt = known.try_commit(plane, &settings, input, now, Some(caller));
        attempt.await.map_err(|e| grpc_errors::of_store(&e))?;
        let ended = known.steering.drill.as_ref();
        let stopped = |drill: &&Drill| drill.id == id && drill.state == DrillState::Stopped;
        if let Some(stopped) = ended.filter(stopped) {
            plane.evaluation_queue.urge([backend.clone()]);
            plane.evaluation_queue.urge_services([service.clone()]);
            return Ok(stopped.clone());
        }
    }
    Err(grpc_errors::too_fast(service.as_str()))
}

fn backend_of(plane: &Plane, id: &str) -> Result<BackendName, Status> {
    if id.is_empty() {
        return Err(grpc_errors::invalid(
            "id",
            "must be set to an ID from `rampctl drill list`",
        ));
    }
    let services = plane.snapshots.services.all().into_iter();
    let drills: Vec<_> = services
        .filter_map(|(_, s)| s.steering.drill.clone())
        .collect();
    let found = drills.iter().find(|drill| drill.id == id);
    found.map(|drill| drill.backend.clone()).ok_or_else(|| {
        let known = drills.iter().map(|drill| drill.id.as_str());
        grpc_errors::not_found("drill", id, known, "rampctl drill list")
    })
}

fn service<'a>(
    fleet: &'a ActiveConfig,
    backend: &BackendName,
) -> Result<(&'a ServiceName, SteeringSettings), Status> {
    let found = fleet.file.services.get_key_value(backend.service());
    let (name, service) = found.ok_or_else(grpc_errors::no_config)?;
    Ok((name, config::settings(service)))
}

/// The validated parameters of a requested drill.
struct CheckedDrill {
    backend: BackendName,
    fault: Fault,
    share: f64,
    pops: BTreeSet<PopId>,
    lasting: Duration,
    guard: AbortConditions,
    success_rate: f64,
}

impl CheckedDrill {
    fn read(fleet: &ActiveConfig, request: &v1::StartDrillRequest) -> Result<Self, Status> {
        let backend = backend(fleet, &request.backend)?;
        let lasting = required("duration", request.duration.as_ref(), &LASTING)?;
        Ok(Self {
            backend,
            fault: fault(request)?,
            share: share("share", request.share, 1.0)?,
            pops: pops(fleet, &request.pops)?,
            lasting,
            guard: guard(request.guard.unwrap_or_default(), lasting)?,
            success_rate: share("success_rate", request.success_rate, DEFAULT_SUCCESS_RATE)?,
        })
    }
}

fn backend(fleet: &ActiveConfig, name: &str) -> Result<BackendName, Status> {
    if name.is_empty() {
        let message = "must be set: SERVICE/REGION, for example \"payments/us-east\"";
        return Err(grpc_errors::invalid("backend", message));
    }
    let of = name.split('/').next().unwrap_or_default();
    let regions = fleet.file.services.get(of).map(|service| &service.backends);
    let Some(regions) = regions else {
        return lookup::backend(fleet, name);
    };
    let found = regions.values().find(|b| b.name.as_str() == name);
    found.map(|backend| backend.name.clone()).ok_or_else(|| {
        let known = regions.values().map(|b| b.name.as_str());
        grpc_errors::not_among("backend", name, known)
    })
}

fn fault(request: &v1::StartDrillRequest) -> Result<Fault, Status> {
    let wanted = v1::DrillFault::try_from(request.fault).ok();
    let fault = match wanted.filter(|fault| *fault != v1::DrillFault::Unspecified) {
        Some(v1::DrillFault::Delay) => {
            return required("delay", request.delay.as_ref(), &LATE).map(Fault::Delay);
        }
        Some(v1::DrillFault::Error) => Fault::Error,
        Some(v1::DrillFault::Dead) => Fault::Dead,
        Some(v1::DrillFault::Unspecified) | None => {
            let message = format!(
                "is {}, but must be DRILL_FAULT_ERROR, DRILL_FAULT_DELAY or DRILL_FAULT_DEAD",
                request.fault
            );
            return Err(grpc_errors::invalid("fault", message));
        }
    };
    match request.delay {
        None => Ok(fault),
        Some(delay) => {
            let message = format!(
                "is {}, but only DRILL_FAULT_DELAY takes a delay: omit the delay or choose that \
                 fault",
                in_words(&delay)
            );
            Err(grpc_errors::invalid("delay", message))
        }
    }
}

fn share(field: &str, value: f64, default: f64) -> Result<f64, Status> {
    match value {
        0.0 => Ok(default),
        value if value > 0.0 && value <= 1.0 => Ok(value),
        value => {
            let message = format!(
                "is {value}, but must be above 0 and at most 1; omit it to use the default, \
                 {default}"
            );
            Err(grpc_errors::invalid(field, message))
        }
    }
}

fn pops(fleet: &ActiveConfig, names: &[String]) -> Result<BTreeSet<PopId>, Status> {
    let known = || fleet.file.pops.keys();
    let find = |name: &String| {
        let found = known().find(|pop| pop.as_str() == name);
        found.cloned().ok_or_else(|| {
            let known = known().map(|pop| pop.as_str());
            grpc_errors::not_found("POP", name, known, "rampctl status")
        })
    };
    names.iter().map(find).collect()
}

fn guard(guard: v1::DrillGuard, lasting: Duration) -> Result<AbortConditions, Status> {
    let least = guard.min_success_rate;
    let read = AbortConditions {
        min_success_rate: share("guard.min_success_rate", least, DEFAULT_MIN_SUCCESS_RATE)?,
        max_latency_p99: optional(
            "guard.max_latency_p99",
            guard.max_latency_p99.as_ref(),
            &LATE,
        )?,
        grace: optional("guard.grace", guard.grace.as_ref(), &GRACE)?.unwrap_or(DEFAULT_GRACE),
    };
    if read.grace < lasting {
        Ok(read)
    } else {
        let message = format!(
            "is {}, but must be shorter than the drill ({}), or the abort conditions would \
                 never be checked",
            seconds(read.grace),
            seconds(lasting)
        );
        Err(grpc_errors::invalid("guard.grace", message))
    }
}

fn required(
    field: &str,
    value: Option<&prost_types::Duration>,
    allowed: &RangeInclusive<Duration>,
) -> Result<Duration, Status> {
    optional(field, value, allowed)?.ok_or_else(|| {
        let message = format!("must be set to a duration from {}", span(allowed));
        grpc_errors::invalid(field, message)
    })
}

fn optional(
    field: &str,
    value: Option<&prost_types::Duration>,
    allowed: &RangeInclusive<Duration>,
) -> Result<Option<Duration>, Status> {
    let Some(value) = value else { return Ok(None) };
    let read = Duration::try_from(*value).ok();
    let read = read.filter(|read| allowed.contains(read));
    read.map(Some).ok_or_else(|| {
        let message = format!("is {}, but must be {}", in_words(value), span(allowed));
        grpc_errors::invalid(field, message)
    })
}

fn span(allowed: &RangeInclusive<Duration>) -> String {
    format!(
        "{} to {}",
        seconds(*allowed.start()),
        seconds(*allowed.end())
    )
}

/// Formats a duration, such as "1 ms", "5 s" or "1 h".
fn seconds(time: Duration) -> String {
    match time.as_millis() {
        ms if ms >= 3_600_000 && ms % 3_600_000 == 0 => format!("{} h", ms / 3_600_000),
        ms if ms % 1000 == 0 => format!("{} s", ms / 1000),
        ms => format!("{ms} ms"),
    }
}

/// Formats a duration from an API request for an error message. Unlike `std::time::Duration`, the
/// value may be negative.
fn in_words(value: &prost_types::Duration) -> String {
    match Duration::try_from(*value) {
        Ok(time) => seconds(time),
        Err(_) => format!("{} s", value.seconds),
    }
}
