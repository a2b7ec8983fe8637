//! URLs and callers that fail by themselves, and must not open a backend for all others.

pub mod counts;
pub mod samples;
