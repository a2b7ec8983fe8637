//! Builds the `/state` and `/metrics` entries for traffic splits, endpoint discovery, and resources
//! that the fleet file refers to but this agent cannot read.

use agent_core::fleet::{control::Control, discovery::Discovery};
use fleet_rules::{BackendName, Timestamp};
use metrics_export::{Families, Labels};
use serde_json::{Value, json};

use super::metrics::{BACKEND, of_backend};

const VERSIONS: [&str; 2] = ["service", "target"];

pub(super) fn splits(control: &Control) -> Vec<Value> {
    let all = control.splits.all.iter().map(|split| {
        let counts = split.state.counts();
        let [own, target] = counts.map(|[requests, failed, slow]| json!({"requests": requests, "failed": failed, "slow": slow}));
        json!({
            "service": split.service.as_str(),
            "target": split.target.as_str(),
            "rolled_back": split.state.is_rolled_back(),
            "local_rollback": split.local_rollback,
            "service_outcomes": own,
            "target_outcomes": target,
        })
    });
    all.collect()
}

/// Returns the state of endpoint discovery for a backend, or `None` if this agent does not use
/// discovery for it.
pub(super) fn discovery(control: &Control, name: &BackendName, now: Timestamp) -> Option<Value> {
    let discovery = control.discovery.get(name)?;
    Some(json!({
        "source": discovery.source,
        "endpoints": discovery.list.as_ref().map(Vec::len),
        "stale_for_ms": discovery.stale_since.map(|since| now.since(since).as_millis() as u64),
        "problem": discovery.problem,
    }))
}

pub(super) fn add_metrics(control: &Control, all: &mut Families) {
    let help = "Number of files, JWT key sets and endpoint lists that the fleet file refers to and this \
         agent cannot read.";
    all.gauge("rampmeter_agent_problems", help)
        .set(control.problems().len());
    let now = control.clock.now();
    let each = || {
        control
            .discovery
            .iter()
            .map(|(name, one)| (of_backend(name), one))
    };
    let listed = each().filter_map(|(labels, one)| Some((labels, one.list.as_ref()?.len())));
    let help = "Number of endpoints discovered from Kubernetes or SRV records. The metric is absent \
         while the agent uses the endpoints listed in the fleet file.";
    all.gauge("rampmeter_agent_discovered_endpoints", help)
        .by(&BACKEND, listed);
    let stale = |one: &Discovery| {
        one.stale_since
            .map_or(0.0, |since| now.since(since).as_secs_f64())
    };
    let help =
        "Seconds for which the backend's discovery source (Kubernetes or DNS) has not responded.";
    all.gauge("rampmeter_agent_discovery_stale_seconds", help)
        .by(&BACKEND, each().map(|(labels, one)| (labels, stale(one))));
    let splits = || {
        let all = control.splits.all.iter();
        all.map(|split| {
            (
                Labels::of([split.service.as_str(), split.target.as_str()]),
                &split.state,
            )
        })
    };
    all.gauge(
        "rampmeter_agent_split_rolled_back",
        "1 if the traffic split is rolled back, which means that this agent sends no requests to \
         the split's target service.",
    )
    .by(
        &VERSIONS,
        splits().map(|(labels, state)| (labels, state.is_rolled_back())),
    );
    let counts = splits().flat_map(|(labels, state)| {
        let versions = VERSIONS.into_iter().zip(state.counts());
        let versions = versions.map(move |(version, counts)| (labels.and(version), counts));
        versions.flat_map(|(labels, counts)| {
            let kinds = ["all", "failed", "slow"].into_iter().zip(counts);
            kinds.map(move |(kind, count)| (labels.and(kind), count))
        })
    });
    let help = "Requests on routes with a traffic split, by the version of the service chosen to serve \
         them.";
    all.counter("rampmeter_agent_split_requests_total", help)
        .by(&["service", "target", "version", "kind"], counts);
}
