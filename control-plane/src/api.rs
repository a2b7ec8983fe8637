//! The interfaces for people and monitoring systems: the gRPC services, the dashboard, health
//! checks and metrics. The code that makes decisions does not depend on them.

pub mod dashboard;
pub mod families;
pub mod health;
pub mod http;
pub mod services;

// Re-exports that keep the paths of the last release working.
#[doc(hidden)]
pub use crate::{board, metrics};
