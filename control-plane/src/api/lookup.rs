//! Finds the service or backend that an API request names, or builds the error that says why it
//! cannot be found.

use breaker_core::BackendName;
use tonic::Status;

use crate::{
    grpc_errors::{invalid, not_found},
    state::config::Fleet,
};

/// Checks that a service is configured, and returns a `NOT_FOUND` error if it is not.
pub fn known_service(fleet: &Fleet, name: &str) -> Result<(), Status> {
    if fleet.config.services.contains_key(name) {
        return Ok(());
    }
    let known = fleet.config.services.keys().map(|s| s.as_str());
    Err(not_found("service", name, known, "rampctl services"))
}

/// Parses a backend name and checks that the backend is configured.
pub fn backend(fleet: &Fleet, name: &str) -> Result<BackendName, Status> {
    if name.is_empty() {
        let message = "must be set: SERVICE/REGION, for example \"payments/us-east\"";
        return Err(invalid("name", message));
    }
    let parsed = BackendName::parse(name).ok();
    parsed
        .filter(|name| fleet.config.backend(name).is_some())
        .ok_or_else(|| {
            let known = fleet.config.backends().map(|(name, ..)| name.as_str());
            not_found("backend", name, known, "rampctl backends")
        })
}
