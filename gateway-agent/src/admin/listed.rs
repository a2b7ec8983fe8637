//! Selects the backends and services that `/metrics` lists.
//!
//! A backend has about 70 series. In all but small fleets, an agent therefore lists only the services that it
//! has used, each with all its backends, so that a standby's series exist before a failover.

use agent_core::{
    admit::counts::recorder::Counters,
    fleet::{backend_state::BackendState, control::Control, service_state::ServiceState},
};

/// The number of backends up to which `/metrics` lists everything.
const ALL_UP_TO: usize = 32;

/// Returns the backends to list in the metrics. `all` is set for `/metrics/all`, which lists every backend.
pub(super) fn backends(control: &Control, all: bool) -> impl Iterator<Item = &BackendState> {
    let all = all || control.backends.len() <= ALL_UP_TO;
    let backends = control.backends.values().map(Box::as_ref);
    backends.filter(move |state| {
        let service = control.services.get(state.backend.name.service());
        all || service.is_some_and(|service| is_used(service.counters()))
            || is_used(state.counters())
    })
}

/// Returns the services to list in the metrics, like [`backends`].
pub(super) fn services(control: &Control, all: bool) -> impl Iterator<Item = &ServiceState> {
    let all = all || control.backends.len() <= ALL_UP_TO;
    let services = control.services.values().map(Box::as_ref);
    services.filter(move |service_state| all || is_used(service_state.counters()))
}

fn is_used(counters: Counters) -> bool {
    counters != Counters::default()
}
