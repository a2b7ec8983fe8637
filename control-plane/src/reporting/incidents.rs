//! Reports which services' clients are affected now, and what an operator should do. The dashboard,
//! `rampctl top` and `rampctl status` all show these incidents, so that they agree.
//!
//! An [outage](super::outages) follows the state of one backend. An incident follows what the clients
//! of a service get, whatever its breakers and limits are doing at that moment.

mod advice;
mod causes;
mod confirmed;
mod endpoints;
mod facts;
mod routes;
mod statuses;
mod tracker;

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc, time::Duration};

use fleet_rules::{BackendName, Timestamp, ids::ServiceName};
use parking_lot::Mutex;
use rampmeter_api::v1::{Harm, Incident};

use self::{causes::Causes, facts::Facts, tracker::Tracker};
use super::ReportingContext;
use crate::{
    aggregation::traffic::calls,
    state::{
        config::ActiveConfig, events, isolation::is_deciding, problem::Problem, shutdown::pause,
    },
};

/// The interval at which all services are evaluated.
const EVERY: Duration = Duration::from_secs(1);

/// The maximum number of incidents that are listed.
const LISTED: usize = 1000;

#[derive(Debug, Default)]
pub(crate) struct Incidents(Mutex<BTreeMap<ServiceName, Tracker>>);

impl Incidents {
    /// Returns the current incidents, the most severe first.
    pub(crate) fn list(&self) -> Vec<Incident> {
        let trackers = self.0.lock();
        let mut all = Vec::from_iter(trackers.values().filter_map(Tracker::incident));
        all.sort_by_key(|incident| Reverse(incident.severity));
        all.into_iter().take(LISTED).cloned().collect()
    }

    /// Returns whether a backend's traffic was limited because it was slow, and it is still slow.
    pub(super) fn is_overloaded(&self, name: &BackendName) -> bool {
        let trackers = self.0.lock();
        trackers
            .get(name.service())
            .is_some_and(|tracker| tracker.is_overloaded(name))
    }

    /// Returns the service at the end of the chain of calls that harms the clients of `service`.
    pub(super) fn culprit(&self, service: &str) -> Option<ServiceName> {
        self.0.lock().get(service)?.culprit.clone()
    }

    /// Describes each incident that affects clients or names a cause, the most severe first.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let trackers = self.0.lock();
        let all = trackers.values();
        let mut all = Vec::from_iter(all.filter_map(|one| Some((one.incident()?, one.line()?))));
        all.sort_by_key(|(incident, _)| Reverse(incident.severity));
        let problem = |(incident, line): (&Incident, &str)| Problem {
            text: line.to_owned(),
            name: incident.service.clone(),
            minor: incident.harm() <= Harm::Recent,
        };
        all.into_iter().map(problem).collect()
    }

    /// Returns the time since which a backend has been slow, if it is.
    pub(crate) fn slow_since(&self, name: &BackendName) -> Option<Timestamp> {
        self.0.lock().get(name.service())?.slow_since(name)
    }

    /// Describes the causes that concern a backend, in sentences that each begin with a space.
    pub(crate) fn explain(&self, name: &BackendName) -> String {
        let trackers = self.0.lock();
        let tracker = trackers.get(name.service());
        tracker.map_or_else(String::new, |tracker| tracker.explain(name))
    }
}

/// Follows the calls that make `service` fail or wait, as long as they lead to a service whose own
/// clients are harmed. Returns the last such service.
fn culprit(
    ctx: &ReportingContext,
    fleet: &ActiveConfig,
    service: &ServiceName,
) -> Option<ServiceName> {
    let next = |caller: &str| {
        let usual = calls::usual_latency(&ctx.snapshots, fleet, caller);
        let suspects = ctx.traffic.read_calls(|calls| {
            [calls.fails_for(caller), calls.waits_for(caller, usual)].map(Option::<&_>::cloned)
        });
        let trackers = ctx.incidents.0.lock();
        let is_harmed = |name: &ServiceName| trackers.get(name).is_some_and(Tracker::is_harmed);
        suspects.into_iter().flatten().find(is_harmed)
    };
    calls::chain(service.as_str(), next).pop()
}

/// Updates the incidents until the process exits.
pub(crate) async fn run(ctx: Arc<ReportingContext>) {
    let trackers = &ctx.incidents.0;
    let mut causes = BTreeMap::<ServiceName, Causes>::new();
    while pause(ctx.as_ref(), EVERY).await {
        // The statistics are stale while this replica makes no decisions.
        let Some(fleet) = ctx.config().filter(|_| is_deciding(ctx.as_ref())) else {
            continue;
        };
        let services = &fleet.file.services;
        trackers
            .lock()
            .retain(|name, _| services.contains_key(name));
        causes.retain(|name, _| services.contains_key(name));
        let mut totals = ctx.traffic.totals();
        for (name, service) in services {
            tokio::task::consume_budget().await;
            let totals = totals.remove(name.as_str()).unwrap_or_default();
            let known = causes.entry(name.clone()).or_default();
            let (found, news) = known.update(ctx.as_ref(), &fleet, (name, service), totals);
            let now = ctx.clock.now();
            let mut facts = Facts::of(ctx.as_ref(), &fleet, name, service, now).with_causes(found);
            if !service.priority.trusted_callers.is_empty() {
                facts.culprit = culprit(ctx.as_ref(), &fleet, name);
            }
            trackers
                .lock()
                .entry(name.clone())
                .or_default()
                .update(name.as_str(), &facts, now);
            if !news.is_empty() {
                events::append(ctx.as_ref(), name.clone(), news).await;
            }
        }
    }
}

#[cfg(test)]
mod tests;
