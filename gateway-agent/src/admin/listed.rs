//! Selects the backends and services that `/metrics` lists.
//!
//! For a fleet of ordinary size, all are listed. For a very large fleet, only those with activity
//! at this agent are listed, because the page would otherwise be tens of MiB long.

use agent_core::{
    admit::counts::{diversion::DiversionCounts, recorder::Counters},
    fleet::{backend_state::BackendState, control::Control, service_state::ServiceState},
};

/// The number of backends or services up to which `/metrics` lists all of them. Above this number,
/// unused backends or services are omitted to keep the page small.
const USUAL: usize = 1000;

/// Returns the backends to list in the metrics. In a very large fleet, these are only the backends
/// that this agent has used; once used, a backend stays listed. `all` is set for `/metrics/all`,
/// which lists every backend.
pub(super) fn backends(control: &Control, all: bool) -> impl Iterator<Item = &BackendState> {
    let all = all || control.backends.len() <= USUAL;
    let backends = control.backends.values().map(Box::as_ref);
    backends.filter(move |backend_state| {
        let is_diverted = || !DiversionCounts::of(&backend_state.backend).is_zero();
        all || is_used(backend_state.counters()) || !backend_state.is_quiet() || is_diverted()
    })
}

/// Returns the services to list in the metrics. In a very large fleet, services that this agent has
/// not used are omitted to keep the page small, unless `all` is set.
pub(super) fn services(control: &Control, all: bool) -> impl Iterator<Item = &ServiceState> {
    let all = all || control.services.len() <= USUAL;
    let services = control.services.values().map(Box::as_ref);
    services.filter(move |service_state| all || is_used(service_state.counters()))
}

fn is_used(counters: Counters) -> bool {
    counters != Counters::default()
}
