//! "Where does its traffic go, and why?"

use breaker_core::{
    BackendName, Plan, Steering, Timestamp,
    explain::steering::{plan as in_words, region as region_by_plan},
    ids::{RegionName, ServiceName},
    steering::{Drain, Drill},
    text::whole,
};
use rampmeter_api::{
    convert::steering::{drain, drill, plan},
    v1,
};

use super::{diversions, render};
use crate::{board, config::Fleet, decide::drills, plane::Plane, quota, splits, usage::LoadLimit};

/// One configured service, with its backends.
pub(super) fn service(
    plane: &Plane,
    fleet: &Fleet,
    name: &str,
    backends: Vec<v1::Backend>,
) -> v1::GetServiceResponse {
    let Some((name, configured)) = fleet.config.services.get_key_value(name) else {
        return v1::GetServiceResponse::default();
    };
    let seen = plane.board.services.get(name.as_str()).unwrap_or_default();
    let steering = &seen.steering;
    let rendered = |of: &Plan| plan(of, steering.version, in_words(name.as_str(), of));
    let diverted = diversions::of(plane, configured.backends.values().map(|b| &b.name));
    let mut in_force = steering.plan.as_ref().map(rendered);
    if let Some((plan, made)) = in_force.as_mut().zip(steering.plan.as_ref()) {
        // A plan that moves nothing outlives the demand that it was made for.
        plan.summary = plan.summary.replace(
            &format!("all {} requests/s go", whole(made.demand())),
            "all requests go",
        );
    }
    if let Some(plan) = in_force.as_mut().filter(|_| !diverted.is_empty()) {
        plan.summary = diversions::as_planned(&plan.summary);
    }
    let summary = summary(
        name,
        steering,
        in_force.as_ref(),
        &diverted,
        plane.clock.now(),
    );
    let of_backends = configured
        .backends
        .values()
        .map(|b| usage(plane, &b.name, steering));
    let summary = summary + &of_backends.collect::<String>();
    let rollbacks = splits::sentences(plane, Some(name.as_str())).into_iter();
    let summary = rollbacks.fold(summary, |text, one| format!("{text} T{}.", &one[1..]));
    let drains = steering.drains.iter();
    v1::GetServiceResponse {
        service: Some(render::service(name, configured, &seen.figures)),
        backends,
        plan: in_force,
        proposed_plan: steering.proposed.as_ref().map(rendered),
        drains: drains.map(|(region, of)| drain(region, of)).collect(),
        drill: drills::shown(plane, fleet, &seen).as_ref().map(drill),
        quotas: quota::status(plane, fleet, name),
        traffic: Some(board::services::traffic(&seen.figures)),
        summary,
    }
}

/// The drill, the drain and the reported load of a backend, in sentences that others follow: its breaker
/// does not explain them. Empty without any.
pub(super) fn done_to(plane: &Plane, name: &BackendName, now: Timestamp) -> String {
    let Some(seen) = plane.board.services.get(name.service()) else {
        return String::new();
    };
    let drill = seen.steering.running_drill();
    let drill = drill.filter(|drill| drill.backend == *name);
    let drill = drill.map(|drill| injected(drill, now));
    let drain = seen.steering.drains.get_key_value(name.region());
    let drain = drain.map(|(region, drain)| drained(region, drain, now));
    let usage = Some(usage(plane, name, &seen.steering)).filter(|text| !text.is_empty());
    let sentences = drill.into_iter().chain(drain).chain(usage);
    sentences.map(|text| format!("{} ", text.trim())).collect()
}

/// The effect of the service's plan on a backend, in a sentence that follows others; empty
/// without one.
pub(super) fn by_plan(plane: &Plane, name: &BackendName) -> String {
    let planned = plane.board.services.get(name.service()).and_then(|seen| {
        let Steering { plan, version, .. } = &seen.steering;
        let plan = plan.as_ref()?;
        let (region, _) = plan.regions.get_key_value(name.region())?;
        region_by_plan(plan, version.revision, region)
    });
    planned.map_or_else(String::new, |planned| {
        format!(" {}.", planned.replacen("by plan", "By plan", 1))
    })
}

/// The drain of a backend's region.
pub(super) fn drain_of(plane: &Plane, name: &BackendName) -> Option<v1::Drain> {
    let seen = plane.board.services.get(name.service())?;
    let (region, of) = seen.steering.drains.get_key_value(name.region())?;
    Some(drain(region, of))
}

/// Requests a second that a region takes: configured, else learned.
pub(super) fn capacity(plane: &Plane, name: &BackendName, configured: Option<f64>) -> Option<f64> {
    configured.or_else(|| {
        let seen = plane.board.services.get(name.service())?;
        seen.steering.learned.get(name.region()).copied()
    })
}

/// What remains at a drained backend, and the limit by its load reports, each with a space in front.
fn usage(plane: &Plane, name: &BackendName, steering: &Steering) -> String {
    let is_drained = steering.drains.contains_key(name.region());
    let remaining = is_drained.then(|| match plane.usage.remaining(name) {
        0 => format!(" No request or connection remains at {name}."),
        1 => format!(" 1 request or connection remains at {name}."),
        count => format!(" {count} requests or connections remain at {name}."),
    });
    let load = plane.usage.load_limit(name).map(|LoadLimit { load, full_at, rate }| {
        format!(" {name} reports a load of {load:.2} and is full at {full_at}: it gets at most {rate:.0} requests/s.")
    });
    remaining.into_iter().chain(load).collect()
}

fn drained(region: &RegionName, drain: &Drain, now: Timestamp) -> String {
    let left = now.until(drain.expires).as_secs_f64();
    let Drain { actor, reason, .. } = drain;
    format!(" {actor} drains {region} for another {left:.0} s: {reason}.")
}

fn summary(
    name: &ServiceName,
    steering: &Steering,
    in_force: Option<&v1::Plan>,
    diverted: &str,
    now: Timestamp,
) -> String {
    let mut text = match in_force {
        Some(plan) => format!("{}.", plan.summary),
        None => format!("{name} has no plan yet: its regions are tried in their order."),
    };
    text.push_str(diverted);
    for (region, drain) in &steering.drains {
        text.push_str(&drained(region, drain, now));
    }
    if let Some(proposed) = &steering.proposed {
        let plan = in_words(name.as_str(), proposed);
        text.push_str(&format!(" A plan waits for approval: {plan}."));
    }
    if let Some(drill) = steering.running_drill() {
        text.push_str(&format!(" {}", injected(drill, now)));
    }
    text
}

fn injected(drill: &Drill, now: Timestamp) -> String {
    let left = now.until(drill.ends).as_secs_f64();
    let Drill {
        actor,
        backend,
        reason,
        ..
    } = drill;
    format!("A drill by {actor} injects failures at {backend} for another {left:.0} s: {reason}.")
}
