//! Stores health check results, both this agent's and the fleet's. Requests only read which
//! endpoints to skip.

pub mod connections;
mod control;
pub mod findings;

use std::collections::BTreeSet;

/// The unhealthy endpoints of one backend, written as in the fleet file. The whole set is replaced
/// when it changes.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Unhealthy(pub BTreeSet<String>);
