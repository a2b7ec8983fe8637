//! Collects all metrics of a replica, for `/metrics` and for OTLP export.

mod changes;
mod ejections;
mod limits;
mod regions;
mod services;
mod traffic;
mod writes;

use metrics_export::{Families, Labels};

use crate::state::{isolation, peers::roster, stores};
use crate::{
    agent_streams::adapters,
    decisions::{quotas, splits},
    plane::Plane,
    reporting::outages::{self, describe},
    state::{endpoint_drains, lost_decisions, metrics::STATES},
};

/// The label names of the control plane's per-backend metrics.
///
/// `region` and `backend_name` have the same values as in the agents' metrics. `backend` does not:
/// it is only the region here, whereas agents set it to the full `SERVICE/REGION` name.
const BACKEND: [&str; 4] = ["service", "backend", "region", "backend_name"];

/// Returns the current values of all metrics.
pub fn all(plane: &Plane) -> Families {
    let mut all = Families::default();
    replica(plane, &mut all);
    backends(plane, &mut all);
    limits::add(plane, &mut all);
    ejections::add(plane, &mut all);
    add_outages(plane, &mut all);
    changes::add(plane, &mut all);
    regions::add(plane, &mut all);
    services::add(plane, &mut all);
    traffic::add(plane, &mut all);
    writes::add(plane, &mut all);
    quotas::add_metrics(plane, &mut all);
    adapters::add_metrics(plane, &mut all);
    plane.metrics.add_to(&mut all);
    plane.auth.access.add_metrics(&mut all);
    metrics_export::usage::add_metrics(&mut all);
    all
}

fn replica(plane: &Plane, all: &mut Families) {
    all.gauge(
        "rampmeter_control_agents",
        "Agents connected to this replica.",
    )
    .set(plane.sessions.connected().len());
    let help = "Agents of the whole fleet that stopped reporting within the last day, and were neither \
         shut down nor replaced.";
    all.gauge("rampmeter_control_agents_missing", help)
        .set(roster::missing(plane).len());
    all.gauge(
        "rampmeter_control_store_up",
        "Whether the store is reachable.",
    )
    .set(*plane.store_up.borrow());
    all.gauge(
        "rampmeter_control_isolated",
        "Whether this replica decides for its own agents without the store.",
    )
    .set(isolation::is_isolated(plane));
    all.gauge(
        "rampmeter_control_other_stores",
        "Other stores that agents have seen in use in the last minute.",
    )
    .set(stores::others(plane).len());
    all.gauge(
        "rampmeter_control_config_revision",
        "Revision of the active configuration, or 0 if there is none.",
    )
    .set(plane.config().map_or(0, |fleet| fleet.revision));
    let help = "Whether the fleet file on this replica's disk was rejected.";
    all.gauge("rampmeter_control_config_refused", help)
        .set(*plane.config_rejected.borrow());
    let help =
        "Whether the fleet file on this replica's disk differs from the active configuration.";
    all.gauge("rampmeter_control_config_file_differs", help)
        .set(!plane.config_file.borrow().problem.is_empty());
    all.gauge(
        "rampmeter_control_drained_endpoints",
        "Endpoints that operators have drained.",
    )
    .set(endpoint_drains::active(plane).len());
    let help = "Whether stored decisions were lost within the last hour and could not be restored.";
    all.gauge("rampmeter_control_decisions_lost", help)
        .set(!lost_decisions::sentences(&plane.journal).is_empty());
    let splits = splits::all(plane).into_iter();
    let splits = splits.map(|(_, split)| {
        (
            Labels::of([split.service.as_str(), &split.target]),
            split.rolled_back,
        )
    });
    let help = "Whether a traffic split is rolled back. Its target gets no requests until the split is \
         resumed.";
    all.gauge("rampmeter_control_split_rolled_back", help)
        .by(&["service", "target"], splits);
}

fn backends(plane: &Plane, all: &mut Families) {
    let fleet = plane.config();
    let board = plane.snapshots.all();
    let now = plane.clock.now();
    let backends = board.iter().filter_map(|(name, seen)| {
        let policy = fleet.as_ref()?.policy(name)?;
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
    let help = "State of each backend's breaker: 1 for the current state, 0 for the others.";
    all.gauge("rampmeter_control_backend_state", help)
        .by(&with(&["state"]), states);
    let admissions = backends.iter().map(|(labels, _, seen, policy)| {
        (labels.clone(), seen.breaker.admission(policy, None, now))
    });
    all.gauge(
        "rampmeter_control_backend_admission",
        "Share of requests that are admitted to the backend, from 0 to 1.",
    )
    .by(&BACKEND, admissions);
    let transitions = backends.iter().flat_map(|(labels, name, ..)| {
        let counts = plane.metrics.transitions_of(name);
        counts.map(|(scope, to, count)| (labels.and(scope.word()).and(to.as_str()), count))
    });
    let help =
        "Breaker state changes that this replica committed, for the whole fleet or for one POP.";
    all.counter("rampmeter_control_backend_transitions_total", help)
        .by(&with(&["scope", "to"]), transitions);
    let throttles = backends.iter().filter_map(|(labels, _, seen, _)| {
        Some((labels.clone(), seen.breaker.throttle?.admission))
    });
    let help = "Share of requests that the backend's throttle admits. Absent if the backend is not \
         throttled.";
    all.gauge("rampmeter_control_backend_throttle", help)
        .by(&BACKEND, throttles);
    let slow = backends
        .iter()
        .map(|(labels, name, seen, _)| (labels.clone(), plane.snapshots.is_slow(name, seen, now)));
    all.gauge(
        "rampmeter_control_backend_slow",
        "Whether the backend's latency is far above its baseline.",
    )
    .by(&BACKEND, slow);
    let patience = backends.iter().filter_map(|(labels, name, ..)| {
        Some((labels.clone(), plane.snapshots.queue(name).patience?))
    });
    let help = "Estimated client timeout: the time after which two thirds of waiting clients have \
         disconnected. Absent if no clients were seen to give up.";
    all.gauge("rampmeter_control_backend_patience_seconds", help)
        .by(&BACKEND, patience);
}

fn add_outages(plane: &Plane, all: &mut Families) {
    let ongoing = outages::ongoing_records(&plane.journal);
    let each = || {
        ongoing.iter().filter_map(|outage| {
            let (service, region) = outage.backend.split_once('/')?;
            Some((of_region(service, region), outage))
        })
    };
    let starts = each().map(|(labels, outage)| {
        let cause = describe::cause_label(outages::cause(outage.cause));
        (labels.and(cause), outage.start_ms / 1000)
    });
    let help = "Start of the backend's ongoing outage in Unix time, labelled with its latest cause. \
         Absent if there is no outage.";
    all.gauge("rampmeter_control_outage_start_seconds", help)
        .by(&with(&["cause"]), starts);
    let trials = each().map(|(labels, outage)| (labels, outages::failed_trials(outage)));
    all.gauge(
        "rampmeter_control_outage_failed_trials",
        "Trial requests that have failed during the backend's ongoing outage.",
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
    let help = "Requests of the service that failed, were rejected or were moved to another region \
         during the backend's ongoing outage.";
    all.gauge("rampmeter_control_outage_requests", help)
        .by(&with(&["fate"]), requests);
}

/// Returns the label names that all per-backend metrics have, followed by the extra label names in
/// `more`.
fn with(more: &[&'static str]) -> Vec<&'static str> {
    [&BACKEND, more].concat()
}

fn of_region(service: &str, region: &str) -> Labels {
    Labels::of([service, region, region, &format!("{service}/{region}")])
}
