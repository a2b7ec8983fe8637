//! The agent's background task. It receives decisions from the control plane, sends reports, and
//! runs local breakers for when the control plane cannot act.

pub mod apply;
pub mod backend_state;
mod backup;
mod contingency;
pub mod control;
#[cfg_attr(not(feature = "tls"), path = "credentials/without_tls.rs")]
pub mod credentials;
pub mod discovery;
mod diversions;
pub mod drive;
mod ejections;
mod endpoint_drains;
mod fleet_share;
mod guidance;
mod install;
mod kinds;
mod limit;
pub mod link;
pub mod local;
mod messages;
mod queue;
mod reachability;
mod regions;
pub mod report;
mod routes;
pub mod service_state;
mod session;
mod splits;
mod stage;
pub mod stream;
mod traffic;
mod usage;
pub(crate) mod write_regions;
