//! Applies the control plane's ejections to one backend.

use std::sync::Arc;

use fleet_rules::Timestamp;

use super::BackendState;
use crate::{addresses::fleet::FleetEjections, clock};

impl BackendState {
    /// Makes the next report carry all attempts, because the control plane suspects an endpoint.
    pub(in crate::fleet) fn hurry_attempts(&mut self, now: Timestamp) {
        self.unreported.suspected(now);
    }

    /// Replaces the control plane's ejections of this backend's endpoints, and logs the changes.
    pub(in crate::fleet) fn obey_ejections(
        &mut self,
        ejections: Arc<FleetEjections>,
        now: Timestamp,
    ) {
        // The control plane learns the result of a trial from the reports about these endpoints.
        let ejected = ejections.iter().filter(|(_, one)| one.is_ejected());
        let ejected = Vec::from_iter(ejected.map(|(key, _)| *key));
        self.unreported.watch(&ejected, now);

        let shared = &self.backend.shared;
        let addresses = &shared.addresses;
        let instant = clock::instant();
        let targets = addresses.targets();
        let reasons = || {
            let ejections = targets.iter().map(|t| addresses.fleet_ejection(t, instant));
            Vec::from_iter(ejections.map(|ejection| Some(ejection?.1.as_str())))
        };
        let before = reasons();
        addresses.set_fleet_ejections(ejections, instant);
        for ((target, before), after) in targets.iter().zip(before).zip(reasons()) {
            let (backend, endpoint, address) = (&shared.name, &target.endpoint, target.address);
            match (before, after) {
                (None, Some(reason)) => {
                    tracing::warn!(%backend, %endpoint, ?address, reason, "ejecting an endpoint, as the control plane has decided");
                }
                (Some(_), None) => {
                    tracing::info!(%backend, %endpoint, ?address, "the control plane has ended the ejection of an endpoint");
                }
                _ => {}
            }
        }
    }
}
