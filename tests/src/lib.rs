//! Helpers for the end-to-end tests: Rampmeter's executables as child processes, a real Redis,
//! clients for every port, and functions that wait for a condition with a deadline. Nothing is
//! mocked. The scripted backends come from `rampmeter_demo`.
//!
//! This crate is internal to Rampmeter and is not an API. Other projects should depend on
//! `rampmeter-tower` or `rampmeter-api`.

mod agent;
mod api;
mod cable;
mod control_plane;
mod fleet;
mod fleet_file;
mod grpcurl;
mod measuring;
mod process;
mod rampctl;

pub use agent::{Agent, AgentStart, applied_version};
pub use api::Api;
pub use cable::{Cable, Cut};
pub use control_plane::ControlPlane;
pub use fleet::Fleet;
pub use fleet_file::FleetFile;
pub use grpcurl::grpcurl;
pub use measuring::median;
pub use process::{Process, binary};
pub use rampctl::Rampctl;
pub use rampmeter_demo::http::{Reply, get, send};
pub use test_support::{RedisCluster, RedisServer, Sentinels, eventually, settled};
