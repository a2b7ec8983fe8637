//! Renders API responses as text for people to read. The output depends only on the message, the
//! time and the terminal's properties, so it can be tested with snapshots.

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
pub(crate) mod shadow;
pub(crate) mod splits;
pub(crate) mod status;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod traffic;
pub(crate) mod write_regions;

use std::time::SystemTime;

/// The rendering context: the current time and the terminal's properties.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Eye {
    pub(crate) now: SystemTime,
    pub(crate) colour: bool,
    /// The terminal's width in columns, or `None` if lines may have any length.
    pub(crate) width: Option<usize>,
}
