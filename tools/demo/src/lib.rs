//! The Rampmeter demo, and its building blocks: scripted backends and a fixed-rate load generator.
//! This is a library because the end-to-end tests use both too.
//!
//! This crate is internal to Rampmeter and is not an API. Other projects should depend on
//! `rampmeter-tower` or `rampmeter-api`.

pub mod backend;
mod bad_endpoint;
pub mod cli;
mod disaster;
pub mod envoy;
pub mod fleet;
pub mod http;
pub mod load;
pub mod local;
mod machine;
mod overload;
pub mod patience;
pub mod run;
pub mod scene;
pub mod stage;
pub mod story;
pub mod verdict;
pub mod view;
