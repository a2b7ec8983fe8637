//! Tracks the endpoints that operators have drained. Each drain expires on time, even while the
//! control plane is unreachable.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use fleet_rules::{BackendName, Timestamp};
use rampmeter_api::{
    convert::{decision::MAX_AHEAD, duration, duration_up_to},
    v1,
};

use crate::{config::persist::Saved, fleet::control::Control};

/// The endpoints that operators have drained (taken out of service), by backend, each with the time
/// at which its drain expires.
#[derive(Debug, Default)]
pub(super) struct EndpointDrains {
    ends: BTreeMap<BackendName, BTreeMap<String, Timestamp>>,
    first_end: Option<Timestamp>,
    /// Whether an endpoint has been drained since the agent started. The saved list must then be
    /// replaced even if the current list is empty.
    is_used: bool,
}

impl Control {
    /// Replaces this agent's list of endpoints that operators have drained (taken out of service)
    /// with the list from the control plane.
    pub(crate) fn take_drained_endpoints(&mut self, list: v1::DrainedEndpoints, now: Timestamp) {
        self.set_endpoint_drains(list, now);
        self.unsaved.decisions |= self.endpoint_drains.is_used;
    }

    /// Restores the list from the state directory. The time for which the agent was stopped counts
    /// towards each drain's expiry.
    pub(crate) fn restore_drained_endpoints(
        &mut self,
        saved: Saved<v1::DrainedEndpoints>,
        unix_ms: u64,
        now: Timestamp,
    ) {
        let age = Duration::from_millis(unix_ms.saturating_sub(saved.unix_ms));
        self.set_endpoint_drains(saved.message, now - age.min(MAX_AHEAD));
        self.expire_endpoint_drains(now);
    }

    fn set_endpoint_drains(&mut self, list: v1::DrainedEndpoints, now: Timestamp) {
        let ends = &mut self.endpoint_drains.ends;
        ends.values_mut().for_each(BTreeMap::clear);
        for drain in list.endpoints {
            let left = duration_up_to("expires_in", drain.expires_in.as_ref(), MAX_AHEAD);
            match (BackendName::parse(&drain.backend), left) {
                (Ok(name), Ok(left)) => drop(
                    ends.entry(name)
                        .or_default()
                        .insert(drain.endpoint, now + left),
                ),
                _ => tracing::warn!(
                    ?drain,
                    "ignoring an invalid endpoint drain from the control plane"
                ),
            }
        }
        self.endpoint_drains.is_used |= !ends.is_empty();
        self.apply_endpoint_drains(now);
    }

    /// Returns the list for the state directory, or `None` if no endpoint has been drained.
    pub(crate) fn drained_endpoints(&self, now: Timestamp) -> Option<v1::DrainedEndpoints> {
        let mut list = v1::DrainedEndpoints::default();
        for (backend, endpoints) in &self.endpoint_drains.ends {
            for (endpoint, end) in endpoints {
                let mut drain = v1::DrainedEndpoint {
                    backend: backend.to_string(),
                    ..Default::default()
                };
                drain.endpoint.clone_from(endpoint);
                drain.expires_in = Some(duration(now.until(*end)));
                list.endpoints.push(drain);
            }
        }
        self.endpoint_drains.is_used.then_some(list)
    }

    pub(super) fn expire_endpoint_drains(&mut self, now: Timestamp) {
        if self.endpoint_drains.first_end.is_some_and(|end| end <= now) {
            self.apply_endpoint_drains(now);
        }
    }

    /// Removes expired drains, and updates each backend's set of drained endpoints.
    pub(super) fn apply_endpoint_drains(&mut self, now: Timestamp) {
        let mut ends = std::mem::take(&mut self.endpoint_drains.ends);
        ends.retain(|backend, endpoints| {
            endpoints.retain(|_, end| *end > now);
            let drained: BTreeSet<_> = endpoints.keys().cloned().collect();
            let addresses = self.backends.get(backend).map(|backend_state| &backend_state.backend.shared.addresses);
            if addresses.is_some_and(|addresses| addresses.set_drained(drained)) {
                tracing::info!(%backend, endpoints = ?endpoints.keys(), "the drained endpoints have changed");
                self.apply_health(backend);
            }
            !endpoints.is_empty()
        });
        self.endpoint_drains.first_end = ends.values().flat_map(BTreeMap::values).min().copied();
        self.endpoint_drains.ends = ends;
    }
}
