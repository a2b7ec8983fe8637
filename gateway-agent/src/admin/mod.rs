//! An agent's admin port: read-only, with a few pages.

mod diversions;
mod judged_metrics;
mod listed;
pub mod metrics;
pub mod port;
mod service_metrics;
pub mod state;
mod telemetry_metrics;
