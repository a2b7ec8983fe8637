//! What `/metrics` lists: every backend and service of a usual fleet. Of a very large one, those
//! that this agent has something to say about: the page would have tens of MiB otherwise.

use fleet_client::{
    admit::counts::{diversion::DiversionCounts, recorder::Counters},
    fleet::{backend_state::BackendState, control::Control, service_state::ServiceState},
};

/// Backends, or services, of a usual fleet.
const USUAL: usize = 1000;

/// Once listed for its requests, a backend stays. `all`: `/metrics/all` is asked for.
pub(super) fn backends(control: &Control, all: bool) -> impl Iterator<Item = &BackendState> {
    let all = all || control.backends.len() <= USUAL;
    let backends = control.backends.values().map(Box::as_ref);
    backends.filter(move |backend_state| {
        let is_diverted = || !DiversionCounts::of(&backend_state.backend).is_zero();
        all || is_used(backend_state.counters()) || !backend_state.is_quiet() || is_diverted()
    })
}

/// The same for services.
pub(super) fn services(control: &Control, all: bool) -> impl Iterator<Item = &ServiceState> {
    let all = all || control.services.len() <= USUAL;
    let services = control.services.values().map(Box::as_ref);
    services.filter(move |service_state| all || is_used(service_state.counters()))
}

fn is_used(counters: Counters) -> bool {
    counters != Counters::default()
}
