//! The released items of `control_plane::board`.

pub use crate::aggregation::snapshots::{
    BackendSnapshot as Seen, Snapshots as Board, by_pop, load, merge, traffic,
};

pub mod services {
    pub use crate::aggregation::snapshots::services::{
        ServiceSnapshot as SeenService, ServiceSnapshots as Services, demand, merge, traffic,
    };
}
