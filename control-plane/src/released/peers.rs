//! The released items of `control_plane::peers`.

pub use crate::state::peers::{Peers, is_connected};
use crate::{housekeeping, plane::Plane};

pub async fn refresh(plane: &Plane) {
    housekeeping::heartbeat(plane).await;
}

pub async fn run(plane: &Plane) {
    housekeeping::run_heartbeats(plane).await;
}
