//! Interfaces for operators, their browsers and Prometheus.

pub mod dashboard;
pub mod families;
pub mod health;
pub mod http;
pub mod services;

// Where these were at the last release.
#[doc(hidden)]
pub use crate::{board, metrics};
