//! Builds the per-service metrics: demand, outcomes, failover plans, quotas and the cache.

use agent_core::{
    admit::counts::{priorities::FATES, recorder::SERVED},
    clock::nanos,
    fleet::{control::Control, service_state::ServiceState},
};
use fleet_rules::Priority;
use metrics_export::{Families, Family, Labels, Value};
use response_cache::kept::COUNTED;

use super::{BACKEND, of_backend};
use crate::admin::listed;

/// The services to include in the metrics, each with its labels.
struct Listed<'a>(Vec<(Labels, &'a ServiceState)>);

impl Listed<'_> {
    /// Adds one sample per listed service to the metric `family`, skipping services for which
    /// `value` returns `None`.
    fn some<V: Into<Value>>(
        &self,
        family: &mut Family,
        value: impl Fn(&ServiceState) -> Option<V>,
    ) {
        let samples = self
            .0
            .iter()
            .filter_map(|(labels, service)| Some((labels.clone(), value(service)?)));
        family.by(&["service"], samples);
    }

    fn each<V: Into<Value>>(&self, family: &mut Family, value: impl Fn(&ServiceState) -> V) {
        self.some(family, |service| Some(value(service)));
    }
}

pub(super) fn add(control: &Control, lists_all: bool, all: &mut Families) {
    let services = listed::services(control, lists_all);
    let listed = Listed(
        services
            .map(|s| (Labels::of([s.service.name.as_str()]), s))
            .collect(),
    );
    demand(&listed, all);
    priorities(control, &listed, all);
    plans(control, &listed, all);
    quotas(control, &listed, all);
    cache(control, &listed, all);
}

fn demand(listed: &Listed<'_>, all: &mut Families) {
    let wanted = listed.0.iter().flat_map(|(labels, s)| {
        let counts = Priority::ALL.into_iter().zip(s.counters().wanted().0);
        counts.map(|(priority, count)| (labels.and(priority.as_str()), count))
    });
    let help = "Requests for the service, each counted once, excluding those over its quota.";
    all.counter("rampmeter_agent_service_demand_total", help)
        .by(&["service", "priority"], wanted);
    let served = listed.0.iter().flat_map(|(labels, s)| {
        let counters = s.counters();
        SERVED
            .into_iter()
            .map(move |(fate, tally)| (labels.and(fate), counters.get(tally)))
    });
    let help = "Requests for the service, by the outcome that the client saw (abandoned: the client \
         stopped waiting). Do not sum the outcomes: shed is part of refused, drilled is part of \
         failed, and shadowed is part of the first three outcomes.";
    all.counter("rampmeter_agent_service_requests_total", help)
        .by(&["service", "fate"], served);
}

fn priorities(control: &Control, listed: &Listed<'_>, all: &mut Families) {
    let mut samples = Vec::new();
    let snapshot = control.table.load();
    for (labels, state) in &listed.0 {
        if snapshot
            .fleet()
            .service(state.service.name.as_str())
            .has_priorities()
        {
            for ((fate, _), counts) in FATES.into_iter().zip(state.service.fates_by_priority()) {
                let counts = Priority::ALL.into_iter().zip(counts);
                samples.extend(
                    counts
                        .map(|(priority, count)| (labels.and(priority.as_str()).and(fate), count)),
                );
            }
        }
    }
    let help = "Requests for a service that uses priorities, by the outcome that the client saw.";
    all.counter("rampmeter_agent_priority_requests_total", help)
        .by(&["service", "priority", "fate"], samples);
}

fn plans(control: &Control, listed: &Listed<'_>, all: &mut Families) {
    let held = |s: &ServiceState| control.steerings.get(s.service.name.as_str());
    let version = |s: &ServiceState| held(s).map_or_else(Default::default, |h| h.decision.version);
    let help = "Epoch (the major part of the version) of the service's active failover plan, or 0 if \
         there is none.";
    listed.each(all.gauge("rampmeter_agent_plan_epoch", help), |s| {
        version(s).epoch
    });
    let help = "Revision (the minor part of the version) of the service's active failover plan, or 0 if \
         there is none.";
    listed.each(all.gauge("rampmeter_agent_plan_revision", help), |s| {
        version(s).revision
    });
    let help = "1 if the control plane has not confirmed the service's failover plan recently.";
    listed.each(all.gauge("rampmeter_agent_plan_stale", help), |s| {
        s.way().plan().is_some_and(|(_, fresh)| !fresh)
    });
    let help =
        "Share of the service's requests that the failover plan rejects to shed load, from 0 to 1.";
    listed.each(all.gauge("rampmeter_agent_plan_shed", help), |s| {
        s.way().plan().map_or(0.0, |(bands, _)| bands.shed())
    });
    let help =
        "1 if a drill is injecting failures or delays into the service's requests at this agent.";
    listed.each(all.gauge("rampmeter_agent_drill", help), |s| {
        s.way().drill.is_some()
    });
    let shares = listed.0.iter().flat_map(|(_, s)| {
        let routing = s.way();
        let bands = routing.plan().map_or(&[][..], |(bands, _)| bands.regions());
        let regions = s.service.regions.iter().zip(bands);
        Vec::from_iter(regions.map(|(backend, band)| (of_backend(&backend.name), band.share)))
    });
    let help =
        "Share of the service's requests that the failover plan sends to the region, from 0 to 1.";
    all.gauge("rampmeter_agent_plan_share", help)
        .by(&BACKEND, shares);
}

fn quotas(control: &Control, listed: &Listed<'_>, all: &mut Families) {
    let now = nanos(control.clock.now());
    let standing = |s: &ServiceState| Some(s.service.quota.as_ref()?.standing(now));
    let help = "Requests per second that the quota allows at this agent, shared by all clients that \
         have no rate limit of their own.";
    listed.some(all.gauge("rampmeter_agent_quota_rate", help), |s| {
        Some(standing(s)?.rate)
    });
    let help = "Number of clients that have their own rate limit under the service's quota.";
    listed.some(all.gauge("rampmeter_agent_quota_keys", help), |s| {
        Some(standing(s)?.keys)
    });
}

/// Adds the cache metrics. Per-service counters exist only for services with `fallback` or `cache`.
fn cache(control: &Control, listed: &Listed<'_>, all: &mut Families) {
    for (at, (name, help)) in COUNTED.into_iter().enumerate() {
        let family = all.counter(format!("rampmeter_agent_cache_{name}_total"), help);
        listed.some(family, |s| Some(s.service.kept.as_ref()?.counts.read()[at]));
    }
    let store = control.store();
    let help = "Bytes of memory used by cached responses, across all services.";
    all.gauge("rampmeter_agent_cache_bytes", help)
        .set(store.bytes());
    all.gauge(
        "rampmeter_agent_cache_entries",
        "Number of cached responses, across all services.",
    )
    .set(store.entries());
}
