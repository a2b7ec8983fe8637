//! Applies and reports this agent's share of the concurrency slots under
//! `limits.fleet_concurrency`.

use rampmeter_api::v1;

use super::{Limited, Usage};

impl Usage {
    /// Handles the loss of the connection to the control plane. For each backend, the agent
    /// switches from its granted number of concurrent requests (slots) to the fallback number that
    /// the control plane sent for this case.
    pub(in crate::fleet) fn disconnected(&mut self) {
        self.grants_limits = false;
        for grant in self.grants.values_mut() {
            grant.slots = grant.slots_alone;
            grant.sequence = 0;
        }
        for limited in &mut self.limited {
            limited.reported = v1::SlotsReport::default();
        }
        self.apply_slots();
    }

    /// Limits each backend to the number of concurrent requests (slots) that the control plane has
    /// granted this agent. Until its first grant, an agent uses the whole fleet-wide limit, because
    /// it does not know of any other agents.
    pub(super) fn apply_slots(&mut self) {
        for Limited { backend, limit, .. } in &self.limited {
            let mut grant = self.grants.get_mut(backend.name.as_str());
            if let Some(grant) = &mut grant {
                backend
                    .shared
                    .endpoint_slots
                    .hold(&backend.shared.addresses, grant);
            }
            backend
                .shared
                .set_slots(grant.map_or(*limit, |grant| grant.slots.min(*limit)));
        }
    }

    /// Returns reports that tell the control plane how many concurrent requests (slots) this agent
    /// has in flight and wants for each backend. A backend is left out if its report has not
    /// changed.
    pub(super) fn slots(&mut self) -> Vec<v1::SlotsReport> {
        let changed = self.limited.iter_mut().filter_map(|limited| {
            let name = limited.backend.name.as_str();
            let shared = &limited.backend.shared;
            let mut report = v1::SlotsReport::default();
            let grant = self.grants.get_mut(name)?;
            report.sequence = grant.sequence;
            report.uses_numbers = shared.endpoint_slots.hold(&shared.addresses, grant);
            report.numbers.clone_from(&grant.numbers);
            report.backend = name.to_owned();
            report.in_flight = limited.backend.in_flight();
            report.wanted = std::mem::take(&mut limited.wanted);
            // The agent ran out of concurrency slots, so ask the control plane for 50 % more than
            // it has now. The real demand is unknown, because rejected or diverted requests do not
            // show up in any queue.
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
