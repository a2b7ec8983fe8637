//! Collects the causes of an incident that are narrower than a backend: endpoints, routes and status
//! codes.

use std::{cmp::Reverse, collections::BTreeMap};

use bytes::Bytes;
use fleet_config::model::Service;
use fleet_rules::{BackendName, Timestamp, ids::ServiceName};
use rampmeter_api::v1::IncidentCause;

use super::{
    confirmed::confirms,
    endpoints::Endpoints,
    routes::{Key, Routes},
    statuses,
};
use crate::{aggregation::traffic::Total, decisions::DecisionContext, state::config::ActiveConfig};

/// What a cause does to clients, from the least to the worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Effect {
    /// Rampmeter keeps requests away from the fault.
    #[default]
    Avoided,
    /// Some requests still meet the fault.
    Slight,
    /// The cause is an incident by itself, however few of the service's requests it affects.
    Severe,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Cause {
    /// The description and the names, as the API returns them.
    pub(super) named: IncidentCause,
    /// A few words that can serve as the incident's summary.
    pub(super) headline: String,
    /// Sentences that say what Rampmeter did, or why it did nothing.
    pub(super) mitigation: String,
    /// The next step, without a full stop.
    pub(super) advice: String,
    pub(super) effect: Effect,
    /// When Rampmeter began to avoid the fault, if that is known.
    pub(super) avoided_since: Timestamp,
    /// The bad responses per second that the service's statistics count as served.
    pub(super) uncounted: f64,
}

impl Cause {
    /// Describes the cause in one sentence.
    pub(super) fn sentence(&self) -> String {
        let mut rest = self.named.summary.chars();
        let first = rest.next().map(|first| first.to_ascii_uppercase());
        first.into_iter().chain(rest).chain(['.']).collect()
    }
}

/// Formats a share from 0 to 1.
pub(super) fn percent(share: f64) -> String {
    match 100.0 * share {
        ..1.0 => "under 1%".to_owned(),
        percent => format!("{percent:.0}%"),
    }
}

/// What must be remembered about one service in order to find its causes.
#[derive(Debug, Default)]
pub(super) struct Causes {
    endpoints: BTreeMap<BackendName, Endpoints>,
    routes: Routes,
    /// Whether the journal's changes of status codes have been resumed.
    is_resumed: bool,
}

impl Causes {
    /// Takes in the running totals of the service's routes. Returns the current causes, the worst
    /// first, and the events to record.
    pub(super) fn update(
        &mut self,
        ctx: &DecisionContext,
        fleet: &ActiveConfig,
        (name, service): (&ServiceName, &Service),
        totals: BTreeMap<Key, Total>,
    ) -> (Vec<Cause>, Vec<Bytes>) {
        let now = ctx.clock.now();
        if !self.is_resumed {
            let journal = ctx.journal.lock();
            self.is_resumed = journal.is_read;
            if let Some(record) = journal.changed_statuses.get(name.as_str()) {
                self.routes.resume(record, now);
            }
        }
        (self.routes.routes).retain(|(key, _), _| *key == 0 || fleet.route_keys.contains(key));
        self.routes.update(totals, now);
        self.routes.accept(|change| {
            let journal = ctx.journal.lock();
            let mut rollouts = journal.rollouts.all();
            rollouts.any(|rollout| confirms(rollout, name.as_str(), change, now))
        });
        let changes = self.routes.changes();
        let mut causes = statuses::causes(ctx, fleet, (name, service), &changes);
        let mut events = Vec::new();
        if self.is_resumed && ctx.ejections.leads(now) {
            events = statuses::record(ctx, name, &changes, &causes);
        }
        self.endpoints
            .retain(|name, _| fleet.backend(name).is_some());
        for backend in service.backends.values() {
            let endpoints = self.endpoints.entry(backend.name.clone()).or_default();
            causes.extend(endpoints.causes(ctx, fleet, &backend.name, service));
        }
        causes.extend(self.routes.causes(ctx, fleet, (name, service)));
        causes.sort_by_key(|cause| Reverse(cause.effect));
        (causes, events)
    }
}
