//! The released items of `control_plane::events`.

pub use crate::{
    decisions::quotas::exhaustion::of_quota,
    state::events::{
        Caller, id, of_adopted, of_backend, of_config, of_epoch, of_lost, of_steering, of_step,
        of_suspect, tell, tell_steering,
    },
};
