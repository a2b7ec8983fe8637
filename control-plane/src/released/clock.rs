//! The released items of `control_plane::clock`.

pub use crate::state::clock::{Clock, jitter};
