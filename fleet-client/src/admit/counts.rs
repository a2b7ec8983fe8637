//! What each core counts for the control side.

pub mod answers;
pub(crate) mod callers;
pub mod dirty_set;
pub mod diversion;
pub mod errors;
pub mod recorder;
pub mod split;
pub(crate) mod waits;
