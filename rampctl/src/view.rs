//! Answers as people read them. Pure: the output depends only on the message, the time and
//! the terminal.

pub(crate) mod access;
pub(crate) mod agents;
pub(crate) mod backends;
pub(crate) mod candidate;
pub(crate) mod changes;
pub(crate) mod drills;
pub(crate) mod endpoints;
pub(crate) mod events;
pub(crate) mod explain;
pub(crate) mod graph;
pub(crate) mod history;
pub(crate) mod outages;
pub(crate) mod plans;
pub(crate) mod regions;
pub(crate) mod rollouts;
pub(crate) mod services;
pub(crate) mod splits;
pub(crate) mod status;
#[cfg(test)]
pub(crate) mod tests;

use std::time::SystemTime;

/// Inputs of a view besides its message.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Eye {
    pub(crate) now: SystemTime,
    pub(crate) colour: bool,
    /// Columns of the terminal; `None`: lines may have any length.
    pub(crate) width: Option<usize>,
}
