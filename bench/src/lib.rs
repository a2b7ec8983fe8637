//! Benchmarks of Rampmeter's CPU, memory and latency costs. docs/reference/benchmarks.md says
//! how to run them and has their results.

pub mod backend;
pub mod crowd;
pub mod envoy;
pub mod gateway;
pub mod idle;
pub mod lab;
pub mod load;
pub mod machine;
pub mod paced;
pub mod peers;
pub mod table;
pub mod usage;
