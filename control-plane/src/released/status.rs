//! The released items of `control_plane::status`.

pub use crate::{
    api::lookup::{backend, known_service},
    grpc_errors::{
        already_exists, few, invalid, no_config, not_among, not_found, of_store, precondition,
        shorten, too_fast, try_later, with_details,
    },
};
