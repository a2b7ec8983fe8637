//! The replica's servers: the gRPC services, the dashboard, health checks and metrics. This part
//! also accepts the agents' connections and hands them to `agent_streams`. No other part imports
//! it.

pub(crate) mod agent_service;
pub mod dashboard;
pub mod families;
pub(crate) mod guard;
pub mod health;
pub mod http;
pub(crate) mod listener;
pub(crate) mod lookup;
mod notices;
pub mod services;
