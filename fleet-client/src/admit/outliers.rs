//! URLs, callers and endpoints that fail by themselves, and must not open a backend for all others.

pub mod counts;
pub(crate) mod endpoints;
pub mod samples;
