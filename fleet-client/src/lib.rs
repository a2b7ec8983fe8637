//! What every client of the fleet does, be it `gateway-agent` or a service with `rampmeter-tower`: it
//! admits requests, counts their outcomes, reports them, and obeys decisions. It sends no request itself.
//!
//! Requests read an atomically swapped table and write counters of their own shard. Everything that talks
//! to the control plane runs beside them. Most items are public only for those two crates: a service uses
//! `rampmeter-tower`.
//!
//! | module | what |
//! |---|---|
//! | `admit` | the gate, and what requests share with the control side |
//! | `classify`, `load_report` | what a response says about its backend |
//! | `addresses`, `health` | a backend's endpoints, and what health checks found |
//! | `fleet` | decisions, reports, leases, the local breaker, the stream |
//! | `config` | fleet files from other hosts, and the state directory |
//! | `extension` | where a proxy keeps state of its own |
//! | `simulation` | with that feature: a simulated network |

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod addresses;
pub mod admit;
pub mod classify;
pub mod clock;
pub mod config;
pub mod dice;
pub mod extension;
pub mod fleet;
pub mod health;
pub mod load_report;
#[cfg(feature = "simulation")]
pub mod simulation;

#[cfg(test)]
mod tests;
