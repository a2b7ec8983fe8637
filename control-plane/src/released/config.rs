//! The released items of `control_plane::config`.

pub use crate::{
    decisions::config_changes::{
        Applied, ApplyError, ConfigFile, InUse, apply, drop_candidate, set_candidate, watch,
    },
    state::config::{Candidate, Fleet, refresh, settings},
};
