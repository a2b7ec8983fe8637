//! Parses fleet files received from other hosts, and saves state to disk so that an agent can start
//! without the control plane.

pub mod bootstrap;
pub mod configuration;
pub mod persist;
mod saved_addresses;
