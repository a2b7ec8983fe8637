//! The gateway agent: a reverse proxy that obeys the fleet's decisions.
//!
//! Requests read an atomically swapped table and write counters of their own
//! core. Everything that talks to the control plane runs beside them.
//!
//! | folder | what |
//! |---|---|
//! | `serve` | clients' connections |
//! | `core` | what one core holds: its configuration, routes and connections |
//! | `request` | one request's way, and our own answers |
//! | `cache` | stored answers: for emergencies, and fresh |
//! | `backend` | upstream connections, one exchange, its outcome |
//! | `admit` | the gate, and what requests share with the control side |
//! | `fleet` | decisions, reports, leases, the local breaker, the stream |
//! | `probe` | active health checks |
//! | `config` | where configuration comes from and is kept |
//! | `telemetry` | single requests: traces, spans, the access log |
//! | `admin` | `/metrics`, `/healthz`, `/readyz`, `/state` |
//! | `simulation` | with that feature: the agent on a simulated network |

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod admin;
pub mod admit;
pub mod agent;
mod backend;
pub mod cache;
pub mod cli;
pub mod clock;
mod coalesce;
pub mod config;
mod core;
mod dice;
pub mod fleet;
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

#[cfg(test)]
mod tests;
