//! Per-core counters that requests update and the background task reads for its reports.

pub(crate) mod clients;
pub mod dirty_set;
pub mod diversion;
pub mod errors;
pub(crate) mod finished;
pub mod priorities;
pub mod recorder;
pub mod responses;
pub mod split;
pub(crate) mod waits;
