//! The demonstration and its parts: scripted backends, and traffic that keeps its schedule. The
//! end-to-end tests use both.

pub mod backend;
pub mod cli;
pub mod envoy;
pub mod fleet;
pub mod http;
pub mod load;
pub mod local;
mod overload;
pub mod patience;
pub mod random;
pub mod run;
pub mod scene;
pub mod stage;
pub mod story;
pub mod verdict;
pub mod view;
