//! The agent's read-only admin port, which serves metrics, health endpoints and a JSON view of the
//! agent's state.

pub mod access;
mod diversions;
mod listed;
pub mod metrics;
pub mod port;
pub mod state;
