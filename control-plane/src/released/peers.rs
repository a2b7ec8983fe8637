//! The released items of `control_plane::peers`.

pub use crate::{
    housekeeping::{heartbeat as refresh, run_heartbeats as run},
    state::peers::{Peers, is_connected},
};
