//! The gateway agent: a reverse proxy that obeys the fleet's decisions.
//!
//! The gate and the link to the control plane are in the crate `fleet-client`, cached answers in `response-cache`.
//!
//! | folder | what |
//! |---|---|
//! | `serve` | clients' connections |
//! | `core` | what one core holds: its configuration, routes and connections |
//! | `request` | one request's way, and our own answers |
//! | `backend` | upstream connections, one exchange, its outcome |
//! | `attached` | what the proxy keeps with the state of `fleet-client` |
//! | `probe` | active health checks |
//! | `config` | where configuration comes from and is kept |
//! | `telemetry` | single requests: traces, spans, the access log |
//! | `admin` | `/metrics`, `/healthz`, `/readyz`, `/state` |
//! | `simulation` | with that feature: the agent on a simulated network |

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod admin;
pub mod agent;
mod attached;
mod backend;
pub mod cli;
mod coalesce;
pub mod config;
mod core;
#[cfg(fuzzing)]
pub mod fuzzing;
mod in_place;
pub mod limits;
#[allow(clippy::disallowed_methods, reason = "it decides nothing")]
pub mod logging;
pub mod probe;
mod request;
pub mod serve;
#[cfg(feature = "simulation")]
pub mod simulation;
mod sockets;
mod stream;
#[allow(clippy::disallowed_methods, reason = "it decides nothing")]
mod telemetry;

pub use fleet_client::{admit, clock, fleet};
pub use response_cache as cache;

#[cfg(test)]
mod tests;
