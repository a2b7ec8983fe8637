//! Receives the control plane's ejections of endpoints, and passes them to their backends.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use fleet_rules::{
    BackendName, Timestamp,
    endpoints::{ejection::EjectionReason, fleet::RETURN_TIME},
};
use rampmeter_api::{convert::duration_up_to, v1};

use crate::{
    addresses::fleet::{FleetEjection, FleetEjections, Trial},
    clock,
    fleet::control::Control,
};

/// The longest time for which the agent obeys an ejection that the control plane does not repeat.
const MAX_VALID_FOR: Duration = Duration::from_mins(5);

/// The control plane's ejections by backend. They are kept here as well as in the backends, because
/// they may arrive before the configuration that has their backend.
pub(super) type ReceivedEjections = BTreeMap<BackendName, Arc<FleetEjections>>;

impl Control {
    /// Replaces the ejections of the backends that `message` names.
    pub(crate) fn take_ejections(&mut self, message: &v1::Ejections, now: Timestamp) {
        let valid_for = duration_up_to("valid_for", message.valid_for.as_ref(), MAX_VALID_FOR);
        let Ok(valid_for) = valid_for else {
            return tracing::warn!("ignoring invalid ejections from the control plane");
        };
        let instant = clock::instant();
        self.ejections
            .retain(|_, known| known.values().any(|one| instant < one.until()));
        for backend in &message.backends {
            let Ok(name) = BackendName::parse(&backend.backend) else {
                continue;
            };
            let before = self.ejections.remove(&name).unwrap_or_default();
            let ejections = backend.endpoints.iter().filter_map(|endpoint| {
                let ejection = read(endpoint, before.get(&endpoint.key), valid_for, instant)?;
                Some((endpoint.key, ejection))
            });
            let ejections = Arc::new(FleetEjections::from_iter(ejections));
            if let Some(backend_state) = self.backends.get_mut(&name) {
                backend_state.obey_ejections(ejections.clone(), now);
            }
            self.ejections.insert(name, ejections);
        }
        if !message.suspected.is_empty() {
            self.report_suspected(&message.suspected, now);
        }
    }

    /// Reports only the rows. The backend's own counts would add the successes from just before a fault to
    /// its first failures, and so delay the breaker.
    fn report_suspected(&mut self, backends: &[String], now: Timestamp) {
        for name in backends {
            if let Some(backend_state) = self.backends.get_mut(name.as_str()) {
                backend_state.drain(now);
                backend_state.hurry_attempts(now);
                self.agenda
                    .backends
                    .awake
                    .insert(backend_state.backend.name.clone());
            }
        }
        self.flush(false, now);
    }

    /// Passes the ejections to the backends of a new configuration.
    pub(super) fn apply_ejections(&mut self, now: Timestamp) {
        for (name, ejections) in &self.ejections {
            if let Some(backend_state) = self.backends.get_mut(name) {
                backend_state.obey_ejections(ejections.clone(), now);
            }
        }
    }
}

/// Converts one entry of the message. A trial that was granted `before` is not granted again.
fn read(
    endpoint: &v1::EjectedEndpoint,
    before: Option<&FleetEjection>,
    valid_for: Duration,
    now: Instant,
) -> Option<FleetEjection> {
    if endpoint.returns_in.is_some() {
        let left = duration_up_to("returns_in", endpoint.returns_in.as_ref(), MAX_VALID_FOR);
        let until = now + left.ok()?.min(RETURN_TIME);
        return Some(FleetEjection::Returning { until });
    }
    let known = before.and_then(FleetEjection::trial);
    let known = known.filter(|trial| trial.id == endpoint.trial).cloned();
    let new = || (endpoint.trial != 0).then(|| Trial::new(endpoint.trial, now));
    Some(FleetEjection::Ejected {
        until: now + valid_for,
        reason: EjectionReason::named(&endpoint.reason),
        trial: known.or_else(new),
    })
}
