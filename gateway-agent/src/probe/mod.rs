//! Active health checks, role checks, and connection checks of idle and new endpoints.
//!
//! The control plane assigns a few endpoints to each agent, and distributes the merged results of
//! the whole fleet. Without a control plane, the agent runs every health check itself. Checks run on
//! the control thread; requests only read which endpoints to skip.

mod addresses;
pub mod ask;
mod busy;
mod connections;
pub mod prober;
pub(crate) mod roles;
