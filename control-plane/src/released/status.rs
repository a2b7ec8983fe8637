//! The released items of `control_plane::status`.

use breaker_core::BackendName;
use tonic::Status;

use crate::{api::lookup, plane::released::Fleet};

pub use crate::grpc_errors::{
    already_exists, few, invalid, no_config, not_among, not_found, of_store, precondition, shorten,
    too_fast, try_later, with_details,
};

pub fn backend(fleet: &Fleet, name: &str) -> Result<BackendName, Status> {
    lookup::backend(&fleet.to_active(), name)
}

pub fn known_service(fleet: &Fleet, name: &str) -> Result<(), Status> {
    lookup::known_service(&fleet.to_active(), name)
}
