//! The gateway agent: a reverse proxy that applies the fleet's breaker, failover and backpressure
//! decisions.
//!
//! Request admission and the connection to the control plane are in the `agent-core` crate. The
//! response cache is in `response-cache`.
//!
//! | module | purpose |
//! |---|---|
//! | `serve` | accepts and serves client connections |
//! | `core` | per-core state: configuration, routes and connections |
//! | `request` | handles one request, and generates the agent's own responses |
//! | `backend` | upstream connections, forwarding, and recording outcomes |
//! | `attached` | proxy state that is attached to the state of `agent-core` |
//! | `probe` | active health checks |
//! | `config` | loads and saves configuration |
//! | `telemetry` | per-request traces, spans and the access log |
//! | `admin` | `/metrics`, `/healthz`, `/readyz`, `/state` |
//! | `simulation` | runs the agent on a simulated network |
//!
//! This crate is internal to Rampmeter and is not an API. Other projects should depend on
//! `rampmeter-tower` or `rampmeter-api`.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod admin;
pub mod agent;
mod attached;
mod backend;
pub mod cli;
mod coalesce;
pub mod config;
mod core;
#[cfg(any(fuzzing, test))]
pub mod fuzzing;
mod in_place;
pub mod limits;
#[allow(
    clippy::disallowed_methods,
    reason = "this module does not affect decisions, so it need not be deterministic"
)]
pub mod logging;
pub mod probe;
mod request;
pub mod serve;
pub mod simulation;
mod sockets;
mod stream;
#[allow(
    clippy::disallowed_methods,
    reason = "this module does not affect decisions, so it need not be deterministic"
)]
mod telemetry;

#[cfg(test)]
mod tests;
