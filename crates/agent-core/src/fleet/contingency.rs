//! Fails over without a control plane, when a region has taken the control plane with it.
//!
//! Every failover plan that an agent receives includes the demand of the whole fleet. Each agent can
//! therefore run the control plane's planner for the loss of a region, and all arrive at the same
//! contingency plan. Agents whose own region is healthy follow that plan too, because their least
//! important requests must make room for the important requests of other POPs.

mod plan;

use std::{collections::BTreeSet, time::Duration};

use fleet_rules::{BackendName, Mode, Plan, Timestamp, ids::ServiceName, rules::Mechanism};

use super::control::Control;

/// The share of clients that must give up before a contingency limit may start. Latency alone is no
/// reason, because a standby may be slower than the home region without being full.
const GIVING_UP: f64 = 0.2;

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

    /// Returns the latency that a backend should have without a queue, if it may need a contingency
    /// limit. It may if it loses clients and no replica saw that begin, or if it takes the overflow of a
    /// region with such a limit.
    pub(super) fn contingency_base(&self, name: &BackendName, now: Timestamp) -> Option<f64> {
        let lost_at = self.contact.lost_at?;
        let regions = &self.services.get(name.service())?.service.regions;
        let state = self.backends.get(name).filter(|state| {
            let settings = state.limit_settings;
            settings.is_on && settings.fleet_share.is_some() && !state.backend.is_shut()
        })?;
        let takes_overflow = regions
            .iter()
            .filter_map(|region| self.backends.get(&region.name)?.limit.as_deref())
            .any(|limit| limit.algorithm.is_overrun());
        let loses_clients = now.since(lost_at) <= HANDOVER && state.queue().leaving > GIVING_UP;
        let [home, _, ..] = &**regions else {
            return None;
        };
        // A standby's own baseline may have been measured during the overload.
        let at_home = self.backends.get(&home.name)?.queue().usual;
        let round_trip = state.backend.shared.round_trip.millis();
        let further_ms = round_trip.saturating_sub(home.shared.round_trip.millis());
        (at_home > 0.0 && (loses_clients || takes_overflow))
            .then(|| at_home + f64::from(further_ms) / 1e3)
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
        let held = self
            .steerings
            .get(name.as_str())
            .filter(|_| is_affected && Mechanism::ContingencyPlan.decides())?;
        plan::without(&unusable, service, &held.decision, now)
    }
}
