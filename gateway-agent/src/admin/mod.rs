//! An agent's admin port: read-only, with a few pages.

mod diversions;
mod edge;
mod listed;
pub mod metrics;
pub mod port;
pub mod state;
