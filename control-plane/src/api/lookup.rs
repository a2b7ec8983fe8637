//! Finds the service or backend that an API request names, or builds the error that says why it
//! cannot be found.

use fleet_rules::BackendName;
use tonic::Status;

use crate::{
    grpc_errors::{invalid, not_found},
    state::config::ActiveConfig,
};

/// Checks that a service is configured, and returns a `NOT_FOUND` error if it is not.
pub(crate) fn known_service(fleet: &ActiveConfig, name: &str) -> Result<(), Status> {
    if fleet.file.services.contains_key(name) {
        return Ok(());
    }
    let known = fleet.file.services.keys().map(|s| s.as_str());
    Err(not_found("service", name, known, "rampctl services"))
}

/// Parses a backend name and checks that the backend is configured.
pub(crate) fn backend(fleet: &ActiveConfig, name: &str) -> Result<BackendName, Status> {
    if name.is_empty() {
        let message = "must be set: SERVICE/REGION, for example \"payments/us-east\"";
        return Err(invalid("name", message));
    }
    let parsed = BackendName::parse(name).ok();
    parsed
        .filter(|name| fleet.backend(name).is_some())
        .ok_or_else(|| {
            let known = fleet.backends().map(|(name, ..)| name.as_str());
            not_found("backend", name, known, "rampctl backends")
        })
}
