//! `rampctl`: an operator's queries and decisions, from a shell or a script.
//!
//! A library with a small `main`, so that tests use the same door. Rendering is
//! pure: messages and the time go in, text comes out.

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

pub use cli::{Cli, Command, Invocation, Output, Proof, command_line};
pub use commands::{Interrupt, Io, run};
pub use failure::Failure;
