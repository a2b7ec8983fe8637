//! Applies and reports this agent's slots of `limits.fleet_concurrency`.

use rampmeter_api::v1;

use super::{Limited, Usage};

impl Usage {
    /// The stream has ended: its grants give way to the slots for agents on their own.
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

    /// An agent that has never had a grant is the whole fleet.
    pub(super) fn apply_slots(&self) {
        for Limited { backend, limit, .. } in &self.limited {
            let grant = self.grants.get(backend.name.as_str());
            backend
                .shared
                .set_slots(grant.map_or(*limit, |grant| grant.slots.min(*limit)));
        }
    }

    /// What has changed of the slots.
    pub(super) fn slots(&mut self) -> Vec<v1::SlotsReport> {
        let changed = self.limited.iter_mut().filter_map(|limited| {
            let (name, shared) = (limited.backend.name.as_str(), &limited.backend.shared);
            let mut report = v1::SlotsReport::default();
            report.sequence = self.grants.get(name)?.sequence;
            (report.backend, report.in_flight) = (name.to_owned(), limited.backend.in_flight());
            report.wanted = std::mem::take(&mut limited.wanted);
            // Those that were refused, or went elsewhere, are in no queue.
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
