//! Fails over without a control plane, when a region has taken the control plane with it.
//!
//! Every failover plan that an agent receives includes the demand of the whole fleet. Each agent can
//! therefore run the control plane's planner for the loss of a region, and all arrive at the same
//! contingency plan. Agents whose own region is healthy follow that plan too, because their least
//! important requests must make room for the important requests of other POPs.

mod plan;
pub(super) mod probe;

use std::collections::BTreeSet;

use breaker_core::{Mode, Plan, Timestamp, ids::ServiceName};

use super::control::Control;

impl Control {
    /// Returns the regions that this agent's contingency plans avoid.
    pub fn lost_regions(&self) -> &BTreeSet<String> {
        &self.lost_regions
    }

    /// Records which regions are lost, and recomputes the contingency plans.
    fn set_lost_regions(&mut self, lost: BTreeSet<String>) {
        if lost.is_empty() && self.lost_regions.is_empty() {
            return;
        }
        if lost.is_empty() {
            tracing::info!("no longer following contingency plans");
        } else if lost != self.lost_regions {
            tracing::warn!(regions = ?lost, "the control plane and a region are unreachable; following contingency plans");
        }
        self.lost_regions = lost;
        let now = self.clock.now();
        for name in Vec::from_iter(self.services.keys().cloned()) {
            self.steer(&name, now);
        }
    }

    /// Returns a service's plan for the lost regions, or `None` if its last plan still applies.
    pub(super) fn contingency_plan(&self, name: &ServiceName, now: Timestamp) -> Option<Plan> {
        if self.lost_regions.is_empty() {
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
            let is_lost = self.lost_regions.contains(region.as_str())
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
