//! Makes the decisions about backends and services, and commits them to the store.

pub mod candidate;
pub mod commit;
pub mod coordinator;
pub mod drills;
pub mod probes;
pub mod settle;
