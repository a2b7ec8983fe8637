//! Benchmarks of Rampmeter's CPU, memory and latency costs. docs/reference/benchmarks.md says
//! how to run them and has their results.
//!
//! This crate is internal to Rampmeter and is not an API. Other projects should depend on
//! `rampmeter-tower` or `rampmeter-api`.

pub mod backend;
pub mod crowd;
pub mod envoy;
pub mod gateway;
pub mod idle;
pub mod lab;
pub mod load;
pub mod machine;
pub mod table;
pub mod usage;
