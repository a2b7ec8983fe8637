//! The earlier path of what is in [`breaker_core::plan::bands`].

pub use breaker_core::plan::bands::{Band, Bands, Placed};
