//! `rampctl` is the command-line tool for inspecting and operating a Rampmeter fleet.
//!
//! The crate is a library with a small `main`, so that tests can run commands through the same
//! entry point. Rendering does no I/O: it turns API messages and the current time into text.
//!
//! This crate is internal to Rampmeter and is not an API. Other projects should depend on
//! `rampmeter-tower` or `rampmeter-api`.

mod cli;
mod client;
mod commands;
mod envoy;
mod failure;
mod follow;
mod json;
mod login;
mod style;
mod table;
mod top;
mod user;
mod view;
mod words;
mod wrap;

pub use cli::{Cli, Command, Output, Proof, command_line};
pub use commands::{Interrupt, Io, run};
pub use failure::Failure;
