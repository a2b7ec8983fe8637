//! Builds the per-backend metrics: requests, breaker states, decisions, endpoints and latencies.

use std::sync::atomic::Ordering::Relaxed;

use agent_core::{
    admit::{
        avoid::AVOID_REASONS,
        counts::{
            diversion::DiversionCounts,
            recorder::{OUTCOMES, REFUSALS, RETRIES, Tally},
        },
    },
    clock,
    fleet::{backend_state::BackendState, control::Control},
};
use fleet_rules::{breaker::StateName, histogram};
use metrics_export::{Families, Family, Histogram, Labels, Value};

use super::{BACKEND, of_backend};
use crate::admin::{listed, state::state_name};

/// The upper bounds of the buckets in the request latency histogram, in microseconds.
const BOUNDS_US: [u64; 14] = [
    1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    5_000_000, 10_000_000, 30_000_000,
];

const STATES: [StateName; 3] = [StateName::Closed, StateName::Open, StateName::HalfOpen];

/// The backends to include in the metrics, each with its labels.
struct Listed<'a>(Vec<(Labels, &'a BackendState)>);

impl Listed<'_> {
    /// Adds one sample per listed backend to the metric `family`. `value` computes each backend's
    /// sample.
    fn each<V: Into<Value>>(&self, family: &mut Family, value: impl Fn(&BackendState) -> V) {
        family.by(
            &BACKEND,
            self.0
                .iter()
                .map(|(labels, backend)| (labels.clone(), value(backend))),
        );
    }

    /// Adds several samples per backend to `family`, distinguished by the extra label `label`.
    fn by<V: Into<Value>, I: IntoIterator<Item = (&'static str, V)>>(
        &self,
        family: &mut Family,
        label: &'static str,
        values: impl Fn(&BackendState) -> I,
    ) {
        let samples = self.0.iter().flat_map(|(labels, backend)| {
            let values = values(backend).into_iter();
            values.map(|(word, value)| (labels.and(word), value))
        });
        family.by(&[&BACKEND[..], &[label]].concat(), samples);
    }

    /// Adds to the metric `family` one sample per backend for each counter in `tallies`. Each
    /// counter is paired with the value that the extra label `label` has in its samples.
    fn tallies<const N: usize>(
        &self,
        family: &mut Family,
        label: &'static str,
        tallies: [(&'static str, Tally); N],
    ) {
        self.by(family, label, |backend| {
            let counters = backend.counters();
            tallies.map(|(word, tally)| (word, counters.get(tally)))
        });
    }
}

pub(super) fn add(control: &Control, lists_all: bool, all: &mut Families) {
    let backends = listed::backends(control, lists_all);
    let listed = Listed(
        backends
            .map(|backend_state| (of_backend(&backend_state.backend.name), backend_state))
            .collect(),
    );
    requests(&listed, all);
    diversions(control, &listed, all);
    states(control, &listed, all);
    endpoints(control, &listed, all);
    latencies(&listed, all);
}

fn counter(tally: Tally) -> impl Fn(&BackendState) -> u64 {
    move |backend_state| backend_state.counters().get(tally)
}

fn requests(listed: &Listed<'_>, all: &mut Families) {
    let help = "Requests forwarded to the backend, by outcome.";
    listed.tallies(
        all.counter("rampmeter_agent_requests_total", help),
        "outcome",
        OUTCOMES,
    );
    let help = "Requests rejected by this agent, by reason.";
    listed.tallies(
        all.counter("rampmeter_agent_rejected_total", help),
        "reason",
        REFUSALS,
    );
    let help = "Retries sent to this backend, and retries skipped after a request failed there, by \
         outcome.";
    listed.tallies(
        all.counter("rampmeter_agent_retries_total", help),
        "outcome",
        RETRIES,
    );
    let help = "Requests intended for this backend, including rejected ones.";
    listed.each(
        all.counter("rampmeter_agent_demand_total", help),
        counter(Tally::Demand),
    );
    let help = "Requests that would have been rejected, but were forwarded because the breaker is in \
         SHADOW mode.";
    listed.each(
        all.counter("rampmeter_agent_shadow_rejections_total", help),
        counter(Tally::Shadowed),
    );
    let help = "Requests in flight to the backend.";
    listed.each(all.gauge("rampmeter_agent_in_flight", help), |w| {
        w.backend.in_flight()
    });
    let help = "Requests queued because the max_concurrency or fleet_concurrency limit is reached.";
    listed.each(all.gauge("rampmeter_agent_queued", help), |w| {
        w.backend.shared.queue.len()
    });
    let help = "Requests queued because the backend is at the concurrency limit that was learned for it \
         automatically.";
    listed.each(all.gauge("rampmeter_agent_held", help), |w| {
        w.backend.shared.stall.held()
    });
    let help = "Requests in flight that were upgraded to another protocol, such as WebSocket.";
    listed.each(all.gauge("rampmeter_agent_tunnels", help), |w| {
        w.backend.shared.tunnels.load(Relaxed)
    });
}

fn diversions(control: &Control, listed: &Listed<'_>, all: &mut Families) {
    let now = control.clock.now();
    let help = "Requests that this agent diverted from this backend to another region, by reason. \
         Excludes requests moved by the failover plan.";
    listed.by(
        all.counter("rampmeter_agent_moved_total", help),
        "reason",
        |w| {
            let counts = DiversionCounts::of(&w.backend).by_reason();
            let counts = counts.filter(|(_, count)| count.moved > 0);
            Vec::from_iter(counts.map(|(reason, count)| (reason.as_str(), count.moved)))
        },
    );
    let help = "The requests that rampmeter_agent_moved_total counts under the reason `decision`, by \
         their cause.";
    listed.by(
        all.counter("rampmeter_agent_moved_by_decision_total", help),
        "reason",
        |w| {
            let counts = DiversionCounts::of(&w.backend).by_decision();
            let counts = counts.filter(|(_, count)| count.moved > 0);
            Vec::from_iter(counts.map(|(reason, count)| (reason.as_str(), count.moved)))
        },
    );
    let help = "1 if this agent tries other regions before this backend, by reason.";
    listed.by(all.gauge("rampmeter_agent_avoided", help), "reason", |w| {
        AVOID_REASONS.map(|reason| (reason.as_str(), w.backend.shared.avoid.holds(reason, now)))
    });
    let help = "Number of kinds of request (URLs, or methods on a route) that fail only at this \
         backend, and are therefore sent to another region first.";
    listed.each(all.gauge("rampmeter_agent_moved_urls", help), |w| {
        w.backend.shared.moved.count()
    });
}

fn states(control: &Control, listed: &Listed<'_>, all: &mut Families) {
    let now = control.clock.now();
    let one_hot = |is: StateName| STATES.map(|state| (state_name(state), state == is));
    let help = "The effective breaker state that applies to requests: 1 for the current state, 0 for \
         the others.";
    listed.by(all.gauge("rampmeter_agent_state", help), "state", |w| {
        one_hot(w.state)
    });
    let help =
        "The state of this agent's local breaker: 1 for the current state, 0 for the others.";
    listed.by(
        all.gauge("rampmeter_agent_local_state", help),
        "state",
        |w| one_hot(w.local.state()),
    );
    let help = "Share of requests that are admitted to the backend, from 0 to 1.";
    listed.each(all.gauge("rampmeter_agent_admission", help), |w| {
        w.stance().admission(now)
    });
    let help = "Share of requests that the fleet-wide throttle or the agent's own limit admits to the \
         backend, from 0 to 1. The value is 1 if there is no throttling.";
    listed.each(all.gauge("rampmeter_agent_throttle", help), |w| {
        w.stance().throttle().unwrap_or(1.0)
    });
    let held = |w: &BackendState| control.decisions.get(w.backend.name.as_str());
    let version =
        |w: &BackendState| held(w).map_or_else(Default::default, |held| held.decision.version);
    let help = "Epoch (the major part of the version) of the active breaker decision, or 0 if there is \
         none.";
    listed.each(all.gauge("rampmeter_agent_decision_epoch", help), |w| {
        version(w).epoch
    });
    let help = "Revision (the minor part of the version) of the active breaker decision, or 0 if there \
         is none.";
    listed.each(all.gauge("rampmeter_agent_decision_revision", help), |w| {
        version(w).revision
    });
    let help = "Seconds since the control plane last confirmed the breaker decision.";
    listed.each(
        all.gauge("rampmeter_agent_decision_age_seconds", help),
        |w| held(w).map_or(f64::NAN, |held| now.since(held.heard).as_secs_f64()),
    );
}

fn endpoints(control: &Control, listed: &Listed<'_>, all: &mut Families) {
    let probes = control.probing.counts.iter().flat_map(|(backend, probes)| {
        let labels = of_backend(backend);
        [
            (labels.and("succeeded"), probes.succeeded),
            (labels.and("failed"), probes.failed),
        ]
    });
    all.counter(
        "rampmeter_agent_probes_total",
        "Health checks sent by this agent, by result.",
    )
    .by(&[&BACKEND[..], &["result"]].concat(), probes);
    let help = "Endpoints that this agent does not use because they fail health checks.";
    listed.each(
        all.gauge("rampmeter_agent_unhealthy_endpoints", help),
        |w| w.backend.shared.addresses.unhealthy().0.len(),
    );
    let help = "Endpoint addresses that are ejected from load balancing because they fail or reject \
         requests.";
    listed.each(all.gauge("rampmeter_agent_ejected_endpoints", help), |w| {
        let addresses = &w.backend.shared.addresses;
        let now = clock::instant();
        let targets = addresses.targets();
        targets
            .iter()
            .filter(|target| addresses.ejected_for(target, now).is_some())
            .count()
    });
}

fn latencies(listed: &Listed<'_>, all: &mut Families) {
    let seconds = |tally| move |w: &BackendState| w.counters().get(tally) as f64 / 1e6;
    let help = "Requests that took much longer than their usual (baseline) latency, or longer than \
         slow_call_duration.";
    listed.each(all.counter("rampmeter_agent_slow_calls_total", help), |w| {
        w.counters().slow()
    });
    let help =
        "Slow requests that were counted while still in flight. A subset of slow_calls_total.";
    listed.each(
        all.counter("rampmeter_agent_overdue_calls_total", help),
        counter(Tally::Overdue),
    );
    let help = "Total duration of the served requests for which the agent knows the usual (baseline) \
         latency.";
    listed.each(
        all.counter("rampmeter_agent_took_seconds_total", help),
        seconds(Tally::TookUs),
    );
    let help = "Sum of the usual (baseline) latencies of the requests counted in took_seconds_total, \
         for comparison with their actual duration.";
    listed.each(
        all.counter("rampmeter_agent_usual_seconds_total", help),
        seconds(Tally::UsualUs),
    );
    let help = "Time from the admission of a request until its outcome is known.";
    listed.each(
        all.histogram("rampmeter_agent_request_duration_seconds", help),
        |w| {
            let (buckets, micros) = w.latencies();
            let below = |bound| (bound, buckets[..=histogram::bucket(bound)].iter().sum());
            Histogram::of_micros(BOUNDS_US.map(below), buckets.iter().sum(), micros)
        },
    );
}
