//! The findings of health checks, this client's and the fleet's. Requests only read which endpoints to skip.

mod control;
pub mod findings;

use std::collections::BTreeSet;

/// Unhealthy endpoints of one backend, as in the fleet file. Swapped as a whole.
#[derive(Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Unhealthy(pub BTreeSet<String>);
