//! Reports which services' clients are affected now, and what an operator should do. The dashboard,
//! `rampctl top` and `rampctl status` all show these incidents, so that they agree.
//!
//! An [outage](super::outages) follows the state of one backend. An incident follows what the clients
//! of a service get, whatever its breakers and limits are doing at that moment.

mod advice;
mod facts;
mod tracker;

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc, time::Duration};

use breaker_core::{BackendName, Timestamp, ids::ServiceName};
use parking_lot::Mutex;
use rampmeter_api::v1::{Harm, Incident};

use self::{facts::Facts, tracker::Tracker};
use super::{ReportingContext, outages::describe::clock};
use crate::state::{isolation::is_deciding, journal::time, shutdown::pause};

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

    /// Describes each incident that affects clients now. The dashboard recognises these lines
    /// by the words "clients of".
    pub(crate) fn sentences(&self, now: Timestamp) -> Vec<String> {
        let harmful = self
            .list()
            .into_iter()
            .filter(|one| one.harm() > Harm::Recent);
        harmful
            .map(|one| {
                let began = clock(time(one.start_time), now);
                format!(
                    "clients of {} are affected since {began}: {}. {}",
                    one.service, one.summary, one.advice
                )
            })
            .collect()
    }
}

/// Updates the incidents until the process exits.
pub(crate) async fn run(ctx: Arc<dyn ReportingContext>) {
    let trackers = &ctx.incidents().0;
    while pause(ctx.as_ref(), EVERY).await {
        // The statistics are stale while this replica makes no decisions.
        let Some(fleet) = ctx.config().filter(|_| is_deciding(ctx.as_ref())) else {
            continue;
        };
        let services = &fleet.file.services;
        trackers
            .lock()
            .retain(|name, _| services.contains_key(name));
        for (name, service) in services {
            tokio::task::consume_budget().await;
            let now = ctx.clock().now();
            let facts = Facts::of(ctx.as_ref(), name, service, now);
            trackers
                .lock()
                .entry(name.clone())
                .or_default()
                .update(name.as_str(), &facts, now);
        }
    }
}

#[cfg(test)]
mod tests;
