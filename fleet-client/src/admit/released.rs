//! Re-exports that keep the released paths and names of moved items working.

pub(crate) mod holds;

pub use super::{
    counts::{dirty_set, diversion, errors, recorder, split},
    latency::{overdue, request_class, round_trip},
    outliers::{counts as blame, samples as accused},
};

/// Kept for compatibility. Retries get no special treatment, and wait in the queue like other
/// requests.
pub mod repeats {
    pub use super::holds::Fingerprint;
}

/// The released path of [`request_class`](super::latency::request_class).
pub mod kind {
    pub use crate::admit::latency::request_class::RequestClass as Kind;
}

/// The released path of items in [`rule`](super::rule) and [`breaker_core::admission`].
pub mod stance {
    pub use breaker_core::admission::Shares;

    pub use crate::admit::rule::{AdmissionRule as Stance, Inputs, Rule, ruling};
}

/// The released path of [`breaker_core::plan::bands`].
pub mod steer {
    pub use breaker_core::plan::bands::{Band, Bands, Placed};
}

/// The released path of [`routing`](super::routing).
pub mod way {
    pub use crate::admit::routing::{
        Directions, Injection, RegionRouting as Way, Strategy as Course,
    };
}
