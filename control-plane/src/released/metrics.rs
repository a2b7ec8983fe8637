//! The released items of `control_plane::metrics`.

pub use super::metrics_page::Page;
pub use crate::state::metrics::{Counter, Durations, Metrics};
