//! Re-exports of items that have been moved or renamed, so that code written for earlier releases
//! still compiles.

pub(crate) mod holds;

pub use super::{
    counts::{dirty_set, diversion, errors, recorder, split},
    latency::{overdue, request_class, round_trip},
    outliers::{counts as blame, samples as accused},
};

/// Kept only for compatibility with the released API. The agent does not detect repeated requests,
/// so a client's retry waits in the queue like any other request.
pub mod repeats {
    pub use super::holds::Fingerprint;
}

/// Re-exports [`request_class`](super::latency::request_class) under its old name, for
/// compatibility.
pub mod kind {
    pub use crate::admit::latency::request_class::RequestClass as Kind;
}

/// Re-exports items of [`rule`](super::rule) and [`breaker_core::admission`] under their old path,
/// for compatibility.
pub mod stance {
    pub use breaker_core::admission::Shares;

    pub use crate::admit::rule::{AdmissionRule as Stance, Inputs, Rule, ruling};
}

/// Re-exports [`breaker_core::plan::bands`] under its old path, for compatibility.
pub mod steer {
    pub use breaker_core::plan::bands::{Band, Bands, Placed};
}

/// Re-exports [`routing`](super::routing) under its old path, for compatibility.
pub mod way {
    pub use crate::admit::routing::{
        Directions, Injection, RegionRouting as Way, Strategy as Course,
    };
}
