//! The logic that all agents share, whether they are a `gateway-agent` or a service that uses
//! `rampmeter-tower`. It admits requests, counts their outcomes, reports them to the control plane,
//! and applies its decisions. It never sends a request to a backend itself.
//!
//! Requests read an atomically swapped table and write per-core counters. Everything that talks to
//! the control plane runs in a background task.
//!
//! This crate is internal to Rampmeter and is not an API. Applications should depend
//! on `rampmeter-tower`.
//!
//! * `admit` has the admission gate, and the state that requests share with the background task.
//! * `classify` and `load_report` interpret what a response says about its backend.
//! * `chain` carries a request's priority from one service to the next.
//! * `addresses` and `health` track a backend's endpoints and their health.
//! * `fleet` is the background task: decisions, reports, trial leases, local breakers and the
//!   stream to the control plane.
//! * `config` parses received fleet files and manages the state directory.
//! * `extension` lets a proxy attach its own state.
//! * `simulation` replaces sockets with a simulated network, if that feature is enabled.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod addresses;
pub mod admit;
pub mod chain;
pub mod classify;
pub mod clock;
pub mod config;
pub mod dice;
pub mod extension;
pub mod fleet;
pub mod health;
pub mod load_report;
pub mod simulation;

// The test rig names this crate, because the gateway agent's tests include it too.
#[cfg(test)]
extern crate self as agent_core;
#[cfg(test)]
mod tests;
