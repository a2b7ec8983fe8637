//! Fails over without a control plane, when a region has taken the control plane with it.
//!
//! Every failover plan that an agent receives includes the demand of the whole fleet. Each agent can
//! therefore run the control plane's planner for the loss of a region, and all arrive at the same
//! contingency plan. Agents whose own region is healthy follow that plan too, because their least
//! important requests must make room for the important requests of other POPs.

pub(super) mod limit;
mod plan;

use std::{collections::BTreeSet, time::Duration};

use breaker_core::{BackendName, Mode, Plan, Timestamp, ids::ServiceName};
use rampmeter_api::v1;

use self::limit::ContingencyLimit;
use super::control::Control;
use crate::admit::counts::recorder::Tally;

/// For this time after an agent has found a control plane again, an overload may still have begun
/// without one.
const HANDOVER: Duration = Duration::from_secs(15);

impl Control {
    /// Returns the regions that this agent's contingency plans avoid.
    pub fn lost_regions(&self) -> &BTreeSet<String> {
        &self.contact.lost_regions
    }

    /// Records which regions are lost, and recomputes the contingency plans.
    pub(super) fn set_lost_regions(&mut self, lost: BTreeSet<String>) {
        if lost.is_empty() && self.contact.lost_regions.is_empty() {
            return;
        }
        if lost.is_empty() {
            tracing::info!("no longer following contingency plans");
        } else if lost != self.contact.lost_regions {
            tracing::warn!(regions = ?lost, "the control plane and a region are unreachable; following contingency plans");
        }
        self.contact.lost_regions = lost;
        let now = self.clock.now();
        for name in Vec::from_iter(self.services.keys().cloned()) {
            self.steer(&name, now);
        }
    }

    /// Starts, updates or ends a backend's contingency limit, which takes the place of the control
    /// plane's grant. Returns whether the limit is active.
    pub(super) fn apply_contingency_limit(&mut self, name: &BackendName, now: Timestamp) -> bool {
        let started = self.start_contingency_limit(name, now);
        let Some(state) = self.backends.get_mut(name) else {
            return false;
        };
        let Some(mut limit) = started
            .map(Box::new)
            .or_else(|| state.contingency_limit.take())
        else {
            return false;
        };
        let responses = state.counters().get(Tally::Success);
        let grant = state
            .planned_demand
            .and_then(|demand| limit.update(demand, &state.queue(), responses, now));
        let mut wire = grant.map(v1::LimitGrant::from).unwrap_or_default();
        wire.replaces_throttle = true;
        state.limit.get_or_insert_default().grant(&wire);
        state.contingency_limit = grant.map(|_| limit);
        grant.is_some()
    }

    /// Returns a new limit if a backend of a service with several regions is overrun, and no control
    /// plane saw the overload begin.
    fn start_contingency_limit(
        &self,
        name: &BackendName,
        now: Timestamp,
    ) -> Option<ContingencyLimit> {
        let unguided_at = self.contact.lost_at?;
        let regions = &self.services.get(name.service())?.service.regions;
        let takes_overflow = regions
            .iter()
            .filter_map(|region| {
                self.backends
                    .get(&region.name)?
                    .contingency_limit
                    .as_deref()
            })
            .any(ContingencyLimit::has_responses);
        if regions.len() < 2 || (!takes_overflow && now.since(unguided_at) > HANDOVER) {
            return None;
        }
        let state = self.backends.get(name).filter(|state| {
            state.contingency_limit.is_none()
                && state.planned_demand.is_some()
                && state.limit_settings.is_on
                && !state.backend.is_shut()
        })?;
        let home = &regions[0];
        // A standby's own baseline may have been measured during the overload.
        let at_home =
            Some(self.backends.get(&home.name)?.queue().usual).filter(|usual| *usual > 0.0)?;
        let further_ms = state
            .backend
            .shared
            .round_trip
            .millis()
            .saturating_sub(home.shared.round_trip.millis());
        let normal = at_home + f64::from(further_ms) / 1e3;
        let limit = ContingencyLimit::start(
            normal,
            &state.queue(),
            takes_overflow,
            state.counters().get(Tally::Success),
            now,
        )?;
        tracing::warn!(backend = %name, normal_seconds = normal, "the backend was overrun without a control plane; applying a contingency limit");
        Some(limit)
    }

    /// Returns a service's plan for the lost regions, or `None` if its last plan still applies.
    pub(super) fn contingency_plan(&self, name: &ServiceName, now: Timestamp) -> Option<Plan> {
        if self.contact.lost_regions.is_empty() {
            return None;
        }
        let table = self.table.load();
        let service = table.fleet().services.get(name)?;
        let mut is_affected = false;
        let mut unusable = BTreeSet::new();
        for (region, backend) in &service.backends {
            let configured = service.breaker.mode;
            let held = self.decisions.get(backend.name.as_str());
            let mode = held.map_or(configured, |held| held.decision.mode(configured, now));
            let is_lost = self.contact.lost_regions.contains(region.as_str())
                && matches!(mode, Mode::Enforce | Mode::ForcedOpen);
            is_affected |= is_lost;
            if is_lost || mode == Mode::ForcedOpen {
                unusable.insert(region.as_str());
            }
        }
        let held = self.steerings.get(name.as_str()).filter(|_| is_affected)?;
        plan::without(&unusable, service, &held.decision, now)
    }
}
