//! Detects failures that are confined to one URL, client or endpoint, so that they do not open the
//! breaker for all other traffic.

pub mod counts;
pub(crate) mod endpoints;
pub mod prefixes;
pub mod samples;
pub(crate) mod served;
pub(crate) mod suspects;
