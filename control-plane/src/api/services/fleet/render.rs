//! Converts the replica's state to the API's messages for backends, services, agents and replicas.

use std::{collections::BTreeMap, time::SystemTime};

use fleet_config::secrets::Sight;
use fleet_rules::{BackendName, Circuit, Steering, ids::ServiceName};
use prost::Message;
use rampmeter_api::{
    convert::{self, duration, timestamp},
    v1,
};

use super::{problems, services};
use crate::{
    aggregation::snapshots::{self, BackendSnapshot},
    decisions::health_checks,
    plane::Plane,
    reporting::outages,
    state::{config::ActiveConfig, hosts, peers},
    store::{FileStanding, ReplicaId, ReplicaView, ServiceView},
};

/// Builds the API message for a backend, or returns `None` if the backend is not configured.
pub(super) fn backend(
    plane: &Plane,
    fleet: &ActiveConfig,
    name: &BackendName,
) -> Option<v1::Backend> {
    let (service, configured) = fleet.backend(name)?;
    let now = plane.clock.now();
    let seen = plane.snapshots.get(name);
    let fresh = fleet_rules::Breaker::new(0, fleet.since(name));
    let breaker = seen.as_ref().map_or(&fresh, |s| &s.breaker);
    let mut backend = convert::backend::backend(name, breaker, &service.breaker, now);
    // A breaker that has never opened has no time of last state change, so report the time at which
    // its backend was configured.
    if backend.state_time.is_none_or(|t| t.seconds == 0) {
        backend.state_time = Some(timestamp(fleet.since(name)));
    }
    let measured = || Some(plane.concurrency_limits.capacity(name)?.rate);
    let capacity = plane
        .shared_resources
        .capacity(configured)
        .or_else(measured);
    backend.capacity_per_second = services::capacity(plane, name, capacity);
    backend.drain = services::drain_of(plane, name);
    backend.mix = seen.as_ref().map(|s| s.figures.directed.into());
    let figures = seen.as_ref().map(|s| &s.figures);
    backend.traffic = figures.map(|figures| snapshots::traffic(figures, now));
    backend.pop_traffic = figures.map_or_else(Vec::new, |figures| snapshots::by_pop(figures, now));
    let last = seen.as_ref().map(|s| s.last_transition.clone());
    // Decode the event of the breaker's last state change. This cannot fail, because a control
    // plane encoded the event. If the state has never changed, the bytes are empty and decode to an
    // event without a summary.
    let last = v1::Event::decode(last.unwrap_or_default()).unwrap_or_default();
    backend.last_change = match (outages::sentence_about(plane, name), last.summary) {
        (None, last) => last,
        (Some(outage), last) if last.is_empty() => outage,
        (Some(outage), last) => format!("{outage}. Last change: {last}"),
    };
    backend.agents_open_locally = figures.map_or(0, |figures| figures.open_locally);
    backend.endpoint_status = health_checks::status(
        &fleet.file,
        name,
        figures.unwrap_or(&ReplicaView::default()),
    );
    backend.endpoints = configured
        .endpoints
        .iter()
        .map(ToString::to_string)
        .collect();
    Some(backend)
}

pub(super) fn service(
    name: &ServiceName,
    service: &fleet_config::model::Service,
    figures: &ServiceView,
    sight: &Sight,
) -> v1::Service {
    let routes = (0..service.routes.len()).map(|index| service.describe_route(index, sight));
    v1::Service {
        name: name.as_str().to_owned(),
        backends: service
            .backends
            .values()
            .map(|b| b.name.as_str().to_owned())
            .collect(),
        routes: routes.collect(),
        traffic: Some(crate::aggregation::snapshots::services::traffic(figures)),
    }
}

pub(super) fn agents(plane: &Plane) -> Vec<v1::Agent> {
    let now = plane.clock.now();
    let own = plane
        .sessions
        .presence(now)
        .into_iter()
        .filter(peers::is_connected);
    let mut agents: Vec<_> = own.map(|agent| (plane.name.clone(), agent)).collect();
    let others = plane.peers.agents().into_iter();
    agents.extend(others.filter(|(replica, _)| *replica != plane.name));
    agents.extend(plane.peers.lost(now));
    // An agent can be listed more than once. The sort is stable, so deduplication keeps the entry
    // that was added first, which prefers this replica's own information.
    agents.sort_by(|(_, a), (_, b)| a.agent.cmp(&b.agent));
    agents.dedup_by(|(_, a), (_, b)| a.agent == b.agent);
    let mut suspects = plane.snapshots.suspects();
    let hosts = &plane.journal.lock().hosts;
    let replaced = hosts::replaced(agents.iter().map(|(_, agent)| agent), hosts);
    agents.retain(|(_, agent)| !replaced.contains(&agent.agent));
    let rendered = agents.into_iter().map(|(replica, agent)| {
        let suspect_for = suspects.remove(&agent.agent).unwrap_or_default();
        v1::Agent {
            lost: !peers::is_connected(&agent),
            name: agent.agent.as_str().to_owned(),
            pop: agent.pop.as_str().to_owned(),
            version: agent.version,
            address: hosts::reachable(agent.address, hosts.get(agent.agent.as_str())),
            replica: replica.as_str().to_owned(),
            connect_time: Some(timestamp(agent.connected)),
            last_heard: Some(duration(now.since(agent.heard))),
            round_trip: Some(duration(agent.round_trip)),
            in_sync: agent.in_sync,
            config_revision: agent.config_revision,
            config_error: agent.config_error,
            suspect_for,
        }
    });
    rendered.collect()
}

/// Builds the fleet summary for `GetFleet`. `all` lists every known agent, including disconnected
/// ones, as returned by [`agents`].
pub(super) fn fleet(plane: &Plane, all: Vec<v1::Agent>, sight: &Sight) -> v1::GetFleetResponse {
    let fleet = plane.config();
    let problems = problems::all(plane, fleet.as_deref(), &all, sight);
    let agents: Vec<_> = all.into_iter().filter(|agent| !agent.lost).collect();
    let board = plane.snapshots.all();
    let services = plane.snapshots.services.all();
    let steered = services.iter().map(|(_, seen)| &seen.steering);
    let count = |test: fn(&BackendSnapshot) -> bool| {
        u32::try_from(board.iter().filter(|(_, s)| test(s)).count()).unwrap_or(u32::MAX)
    };
    let pops = fleet
        .iter()
        .flat_map(|f| &f.file.pops)
        .map(|(pop, of_pop)| v1::PopSummary {
            pop: pop.as_str().to_owned(),
            agents: agents.iter().filter(|a| a.pop == pop.as_str()).count() as u32,
            region_order: of_pop
                .region_order
                .iter()
                .map(|r| r.as_str().to_owned())
                .collect(),
        });
    v1::GetFleetResponse {
        backends: fleet.as_ref().map_or(0, |f| f.backends().count() as u32),
        backends_open: count(|s| matches!(s.breaker.fleet, Circuit::Open { .. })),
        backends_half_open: count(|s| matches!(s.breaker.fleet, Circuit::HalfOpen { .. })),
        backends_ramping: count(|s| {
            matches!(s.breaker.fleet, Circuit::Closed { ramp: Some(_), .. })
        }),
        agents: agents.len() as u32,
        agents_in_sync: agents.iter().filter(|a| a.in_sync).count() as u32,
        replicas: replicas(plane, &agents),
        pops: pops.collect(),
        config_revision: fleet.as_ref().map_or(0, |f| f.revision),
        store: plane.store_name.to_owned(),
        store_available: *plane.store_up.borrow(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        backends_drained: steered.clone().map(|s| s.drains.len() as u32).sum(),
        backends_overridden: count(|s| s.breaker.over.is_some()),
        drills_running: steered.filter_map(Steering::running_drill).count() as u32,
        problems: problems.texts,
        problem_subjects: problems.subjects,
    }
}

fn replicas(plane: &Plane, agents: &[v1::Agent]) -> Vec<v1::Replica> {
    let now = plane.clock.now();
    let rendered = files(plane).into_iter().map(|(name, file)| {
        let served = agents.iter().filter(|a| a.replica == name.as_str()).count();
        v1::Replica {
            agents: served as u32,
            last_heard: Some(duration(now.since(plane.peers.heard(
                &plane.name,
                &name,
                now,
            )))),
            name: name.as_str().to_owned(),
            config_file: file.path,
            config_file_problem: file.problem,
        }
    });
    rendered.collect()
}

/// Returns the status of each live replica's fleet file, keyed by replica name.
pub(super) fn files(plane: &Plane) -> BTreeMap<ReplicaId, FileStanding> {
    let replicas = plane.peers.replicas().into_iter();
    let mut files: BTreeMap<_, _> = replicas.map(|(name, of)| (name, of.file)).collect();
    files.insert(plane.name.clone(), plane.config_file.borrow().clone());
    files
}

/// Returns the clients that this replica rejected when they tried to connect as agents.
pub(super) fn refused(plane: &Plane) -> Vec<v1::RefusedAgent> {
    let refused = plane
        .auth
        .access
        .refusals
        .agents(SystemTime::now())
        .into_iter();
    let refused = refused.map(|caller| v1::RefusedAgent {
        address: caller.address,
        name: caller.name,
        reason: caller.reason,
        attempts: caller.attempts,
        last_time: Some(caller.last.into()),
    });
    refused.collect()
}
