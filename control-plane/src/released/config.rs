//! The released items of `control_plane::config`.

use breaker_core::steering::SteeringSettings;

use crate::{
    decisions::config_changes,
    plane::Plane,
    state::{config, events::Caller},
    store::StoreError,
};

pub use crate::decisions::config_changes::{Applied, ApplyError, ConfigFile, InUse};

pub use crate::plane::released::{Candidate, Fleet};

pub async fn apply(
    plane: &Plane,
    yaml: &str,
    source: &str,
    caller: impl Into<Caller>,
    expected: u64,
    validate_only: bool,
) -> Result<Applied, ApplyError> {
    config_changes::apply(plane, yaml, source, caller, expected, validate_only).await
}

pub async fn drop_candidate(plane: &Plane, caller: &Caller) -> Result<(), ApplyError> {
    config_changes::drop_candidate(plane, caller).await
}

pub async fn set_candidate(
    plane: &Plane,
    yaml: &str,
    source: &str,
    caller: impl Into<Caller>,
    expected: u64,
    validate_only: bool,
) -> Result<Applied, ApplyError> {
    config_changes::set_candidate(plane, yaml, source, caller, expected, validate_only).await
}

pub async fn watch(plane: &Plane, file: Option<ConfigFile>) {
    config_changes::watch(plane, file).await;
}

pub async fn refresh(plane: &Plane) -> Result<(), StoreError> {
    config::refresh(plane).await
}

pub fn settings(service: &fleet_config::Service) -> SteeringSettings {
    service.failover.unwrap_or_default().into()
}
