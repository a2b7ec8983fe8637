//! Describes where a service's traffic goes and why: its failover plan, drains, drill and quotas.

use fleet_config::secrets::Sight;
use fleet_rules::{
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
use crate::{
    aggregation::snapshots::services,
    decisions::{drills, quotas, shared_resources::LoadLimit, splits, write_regions},
    plane::Plane,
    state::{config::ActiveConfig, peers::roster},
};

/// Builds the `GetService` response for a configured service and its `backends`.
pub(super) fn service(
    plane: &Plane,
    fleet: &ActiveConfig,
    name: &str,
    backends: Vec<v1::Backend>,
    sight: &Sight,
) -> v1::GetServiceResponse {
    let Some((name, configured)) = fleet.file.services.get_key_value(name) else {
        return v1::GetServiceResponse::default();
    };
    let seen = plane
        .snapshots
        .services
        .get(name.as_str())
        .unwrap_or_default();
    let steering = &seen.steering;
    let rendered = |of: &Plan| plan(of, steering.version, in_words(name.as_str(), of));
    let diverted = diversions::of(plane, configured.backends.values().map(|b| &b.name));
    let mut active = steering.plan.as_ref().map(rendered);
    if let Some((plan, made)) = active.as_mut().zip(steering.plan.as_ref()) {
        // Remove the request rate from the failover plan's summary. The rate may be out of date,
        // because a plan that moves no traffic is not recomputed when demand changes.
        plan.summary = plan.summary.replace(
            &format!("all {} requests/s go", whole(made.demand())),
            "all requests go",
        );
    }
    if let Some(plan) = active.as_mut().filter(|_| !diverted.is_empty()) {
        plan.summary = diversions::as_planned(&plan.summary);
    }
    let writes = write_regions::status(plane, fleet, name);
    let mut proposed = steering.proposed.as_ref().map(rendered);
    if let Some((plan, writes)) = proposed.as_mut().zip(writes.as_ref())
        && !writes.proposed_region.is_empty()
    {
        plan.summary = format!("the writes of {name} move to {}", writes.proposed_region);
    }
    let summary = summary(
        name,
        steering,
        [active.as_ref(), proposed.as_ref()],
        &diverted,
        plane.clock.now(),
    );
    // The plan's summary describes only the reads if the writes are not served, so they come first.
    let summary = match writes {
        Some(writes) => format!("{} {summary}", writes.summary),
        None => summary,
    };
    let of_backends = configured
        .backends
        .values()
        .map(|b| usage(plane, &b.name, steering));
    let summary = summary + &of_backends.collect::<String>();
    let rollbacks = splits::sentences(&plane.journal, Some(name.as_str())).into_iter();
    let summary = rollbacks.fold(summary, |text, one| format!("{text} T{}.", &one[1..]));
    let drains = steering.drains.iter();
    v1::GetServiceResponse {
        service: Some(render::service(name, configured, &seen.figures, sight)),
        backends,
        plan: active,
        proposed_plan: proposed,
        drains: drains.map(|(region, of)| drain(region, of)).collect(),
        drill: drills::shown(plane, fleet, &seen).as_ref().map(drill),
        quotas: quotas::status(plane, fleet, name),
        traffic: Some(services::traffic(&seen.figures)),
        summary,
    }
}

/// Describes what affects a backend apart from its breaker: a drill, a drain, or the load that it
/// reports. Each sentence has a trailing space. Returns an empty string if none of these applies.
pub(super) fn done_to(plane: &Plane, name: &BackendName, now: Timestamp) -> String {
    let Some(seen) = plane.snapshots.services.get(name.service()) else {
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

/// Describes the failover plan's effect on a backend in one sentence with a leading space. Returns
/// an empty string if there is no effect.
pub(super) fn by_plan(plane: &Plane, name: &BackendName) -> String {
    let planned = plane
        .snapshots
        .services
        .get(name.service())
        .and_then(|seen| {
            let Steering { plan, version, .. } = &seen.steering;
            let plan = plan.as_ref()?;
            let (region, _) = plan.regions.get_key_value(name.region())?;
            region_by_plan(plan, version.revision, region)
        });
    planned.map_or_else(String::new, |planned| {
        format!(" {}.", planned.replacen("by plan", "By plan", 1))
    })
}

/// Returns the operator's drain that keeps traffic away from this backend's region, or `None` if
/// the region is not drained for the backend's service.
pub(super) fn drain_of(plane: &Plane, name: &BackendName) -> Option<v1::Drain> {
    let seen = plane.snapshots.services.get(name.service())?;
    let (region, of) = seen.steering.drains.get_key_value(name.region())?;
    Some(drain(region, of))
}

/// Returns a backend's capacity in requests per second: the configured value, or else the learned
/// one.
pub(super) fn capacity(plane: &Plane, name: &BackendName, configured: Option<f64>) -> Option<f64> {
    configured.or_else(|| {
        let seen = plane.snapshots.services.get(name.service())?;
        seen.steering.learned.get(name.region()).copied()
    })
}

/// Returns sentences about a backend, each with a leading space. If the backend is
/// drained, one says how many requests and connections remain. If the backend's load reports limit
/// its request rate, another gives that limit.
fn usage(plane: &Plane, name: &BackendName, steering: &Steering) -> String {
    let is_drained = steering.drains.contains_key(name.region());
    let remaining = is_drained.then(|| match plane.shared_resources.remaining(name) {
        0 => format!(" No requests or connections remain at {name}."),
        1 => format!(" 1 request or connection remains at {name}."),
        count => format!(" {count} requests or connections remain at {name}."),
    });
    let remaining = remaining.map(|counted| match roster::missing(plane).len() {
        0 => counted,
        missing => format!(
            "{counted} That leaves out {missing} missing agent(s), which may not know of the drain."
        ),
    });
    let load = plane.shared_resources.load_limit(name).map(
        |LoadLimit {
             load,
             full_at,
             rate,
         }| {
            format!(
                " {name} reports a load of {load:.2} and counts as full at {full_at}, so it is \
             limited to {rate:.0} requests/s."
            )
        },
    );
    remaining.into_iter().chain(load).collect()
}

fn drained(region: &RegionName, drain: &Drain, now: Timestamp) -> String {
    let left = now.until(drain.expires).as_secs_f64();
    let Drain { actor, reason, .. } = drain;
    format!(" {region} is drained by {actor} for another {left:.0} s: {reason}.")
}

fn summary(
    name: &ServiceName,
    steering: &Steering,
    [active, proposed]: [Option<&v1::Plan>; 2],
    diverted: &str,
    now: Timestamp,
) -> String {
    let mut text = match active {
        Some(plan) => format!("{}.", plan.summary),
        None => format!("{name} has no failover plan yet, so each POP uses its home region."),
    };
    text.push_str(diverted);
    for (region, drain) in &steering.drains {
        text.push_str(&drained(region, drain, now));
    }
    if let Some(proposed) = proposed {
        let plan = &proposed.summary;
        text.push_str(&format!(" A plan is waiting for approval: {plan}."));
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
