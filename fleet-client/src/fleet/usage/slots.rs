//! Applies and reports this agent's share of the concurrency slots under
//! `limits.fleet_concurrency`.

use rampmeter_api::v1;

use super::{Limited, Usage};

impl Usage {
    /// Handles a closed stream by replacing each grant with its fallback number of slots for
    /// disconnected agents.
    pub(in crate::fleet) fn disconnected(&mut self) {
        self.grants_limits = false;
        for grant in self.grants.values_mut() {
            (grant.slots, grant.sequence) = (grant.slots_alone, 0);
        }
        for limited in &mut self.limited {
            limited.reported = v1::SlotsReport::default();
        }
        self.apply_slots();
    }

    /// Applies the granted slots to each backend. An agent that has never had a grant assumes that
    /// it is the whole fleet, and uses the full limit.
    pub(super) fn apply_slots(&self) {
        for Limited { backend, limit, .. } in &self.limited {
            let grant = self.grants.get(backend.name.as_str());
            backend
                .shared
                .set_slots(grant.map_or(*limit, |grant| grant.slots.min(*limit)));
        }
    }

    /// Returns slot reports for the backends whose usage has changed.
    pub(super) fn slots(&mut self) -> Vec<v1::SlotsReport> {
        let changed = self.limited.iter_mut().filter_map(|limited| {
            let (name, shared) = (limited.backend.name.as_str(), &limited.backend.shared);
            let mut report = v1::SlotsReport::default();
            report.sequence = self.grants.get(name)?.sequence;
            (report.backend, report.in_flight) = (name.to_owned(), limited.backend.in_flight());
            report.wanted = std::mem::take(&mut limited.wanted);
            // Ask for extra slots, because requests that were rejected or diverted do not show up
            // in any queue.
            if shared.slots.take_short() {
                let slots = shared.slots.get();
                report.wanted = report.wanted.max(slots.saturating_add(slots / 2 + 1));
            }
            let before = std::mem::replace(&mut limited.reported, report.clone());
            (before != report).then_some(report)
        });
        changed.collect()
    }
}
