//! All metrics of a replica, for `/metrics` and for a collector.

mod changes;
mod regions;
mod services;

use program::metrics::{Families, Labels};

use crate::{
    backup::losses, endpoint_drains, metrics::STATES, outages, plane::Plane, quota, splits,
};

/// The labels of a backend. `region` and `backend_name` are the agents', too, whose `backend` is the whole name.
const BACKEND: [&str; 4] = ["service", "backend", "region", "backend_name"];

/// All metrics now.
pub fn all(plane: &Plane) -> Families {
    let mut all = Families::default();
    replica(plane, &mut all);
    backends(plane, &mut all);
    add_outages(plane, &mut all);
    changes::add(plane, &mut all);
    regions::add(plane, &mut all);
    services::add(plane, &mut all);
    quota::add_metrics(plane, &mut all);
    crate::adapters::add_metrics(plane, &mut all);
    plane.metrics.add_to(&mut all);
    plane.access.add_metrics(&mut all);
    program::usage::add_metrics(&mut all);
    all
}

fn replica(plane: &Plane, all: &mut Families) {
    all.gauge(
        "rampmeter_control_agents",
        "Agents connected to this replica.",
    )
    .set(plane.agents.connected().len());
    all.gauge("rampmeter_control_store_up", "The store answers.")
        .set(*plane.store_up.borrow());
    all.gauge(
        "rampmeter_control_config_revision",
        "Configuration in force; 0 for none.",
    )
    .set(plane.fleet().map_or(0, |fleet| fleet.revision));
    let help = "The fleet file on this replica's disk is refused.";
    all.gauge("rampmeter_control_config_refused", help)
        .set(*plane.config_refused.borrow());
    let help = "The fleet file on this replica's disk is not what is in force.";
    all.gauge("rampmeter_control_config_file_differs", help)
        .set(!plane.config_file.borrow().problem.is_empty());
    all.gauge(
        "rampmeter_control_drained_endpoints",
        "Endpoints that operators have drained.",
    )
    .set(endpoint_drains::in_force(plane).len());
    let help = "Decisions were lost within the last hour, and could not be restored.";
    all.gauge("rampmeter_control_decisions_lost", help)
        .set(!losses::sentences(plane).is_empty());
    let splits = splits::all(plane).into_iter();
    let splits = splits.map(|(_, split)| {
        (
            Labels::of([split.service.as_str(), &split.target]),
            split.rolled_back,
        )
    });
    let help = "The target of a split gets no requests until somebody resumes it.";
    all.gauge("rampmeter_control_split_rolled_back", help)
        .by(&["service", "target"], splits);
}

fn backends(plane: &Plane, all: &mut Families) {
    let (fleet, board, now) = (plane.fleet(), plane.board.all(), plane.clock.now());
    let backends = board.iter().filter_map(|(name, seen)| {
        let policy = fleet.as_ref()?.config.policy(name)?;
        Some((of_region(name.service(), name.region()), name, seen, policy))
    });
    let backends: Vec<_> = backends.collect();
    let states = backends.iter().flat_map(|(labels, _, seen, _)| {
        STATES.map(|state| {
            (
                labels.and(state.as_str()),
                seen.breaker.fleet.state() == state,
            )
        })
    });
    let help = "State of each backend's breaker: 1 for the one it is in.";
    all.gauge("rampmeter_control_backend_state", help)
        .by(&with(&["state"]), states);
    let admissions = backends.iter().map(|(labels, _, seen, policy)| {
        (labels.clone(), seen.breaker.admission(policy, None, now))
    });
    all.gauge(
        "rampmeter_control_backend_admission",
        "Share of requests let through, 0 to 1.",
    )
    .by(&BACKEND, admissions);
    let transitions = backends.iter().flat_map(|(labels, name, ..)| {
        let counts = plane.metrics.transitions_of(name);
        counts.map(|(scope, to, count)| (labels.and(scope.word()).and(to.as_str()), count))
    });
    let help = "Transitions of each backend that this replica committed, for the fleet or one POP.";
    all.counter("rampmeter_control_backend_transitions_total", help)
        .by(&with(&["scope", "to"]), transitions);
    let throttles = backends.iter().filter_map(|(labels, _, seen, _)| {
        Some((labels.clone(), seen.breaker.throttle?.admission))
    });
    let help = "Share of requests that the throttle lets through; absent: all.";
    all.gauge("rampmeter_control_backend_throttle", help)
        .by(&BACKEND, throttles);
    let slow = backends
        .iter()
        .map(|(labels, name, seen, _)| (labels.clone(), plane.board.is_slow(name, seen, now)));
    all.gauge(
        "rampmeter_control_backend_slow",
        "Requests take much longer than usual.",
    )
    .by(&BACKEND, slow);
    let patience = backends
        .iter()
        .filter_map(|(labels, name, ..)| Some((labels.clone(), plane.board.queue(name).patience?)));
    let help = "Time after which two of three callers have left; absent: they were not seen to.";
    all.gauge("rampmeter_control_backend_patience_seconds", help)
        .by(&BACKEND, patience);
    let limits = backends.iter().filter_map(|(labels, name, ..)| {
        Some((labels.clone(), plane.usage.limits.get(name)?.memory.places))
    });
    let help = "The fleet's learned limit on requests in flight; absent: none is in force.";
    all.gauge("rampmeter_control_backend_limit", help)
        .by(&BACKEND, limits);
}

fn add_outages(plane: &Plane, all: &mut Families) {
    let ongoing = outages::ongoing_records(plane);
    let each = || {
        ongoing.iter().filter_map(|outage| {
            let (service, region) = outage.backend.split_once('/')?;
            Some((of_region(service, region), outage))
        })
    };
    let starts = each().map(|(labels, outage)| {
        let cause = outages::words::cause(outages::cause(outage.cause));
        (labels.and(cause), outage.start_ms / 1000)
    });
    let help =
        "When a backend's outage began, in Unix time, with its latest cause; absent: it has none.";
    all.gauge("rampmeter_control_outage_start_seconds", help)
        .by(&with(&["cause"]), starts);
    let trials = each().map(|(labels, outage)| (labels, outages::failed_trials(outage)));
    all.gauge(
        "rampmeter_control_outage_failed_trials",
        "Trials that have failed in that outage.",
    )
    .by(&BACKEND, trials);
    let requests = each().flat_map(|(labels, outage)| {
        let counts = [
            ("failed", outage.failed),
            ("refused", outage.refused),
            ("moved", outage.moved),
        ];
        counts.map(|(fate, count)| (labels.and(fate), count.round()))
    });
    let help = "Requests of the service that failed, were refused or were moved in that outage.";
    all.gauge("rampmeter_control_outage_requests", help)
        .by(&with(&["fate"]), requests);
}

/// The labels of a backend, and more.
fn with(more: &[&'static str]) -> Vec<&'static str> {
    [&BACKEND, more].concat()
}

fn of_region(service: &str, region: &str) -> Labels {
    Labels::of([service, region, region, &format!("{service}/{region}")])
}
