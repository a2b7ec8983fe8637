//! Per-core counters that requests update and the background task reads for its reports.

pub mod answers;
pub(crate) mod callers;
pub mod dirty_set;
pub mod diversion;
pub mod errors;
pub mod recorder;
pub mod split;
pub(crate) mod waits;
