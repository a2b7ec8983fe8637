//! Interfaces for operators, their browsers and Prometheus.

pub mod board;
pub mod dashboard;
pub mod families;
pub mod health;
pub mod http;
pub mod metrics;
pub mod services;
