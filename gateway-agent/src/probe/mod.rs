//! Active health checks. The control plane assigns a few endpoints to this agent and sends the
//! merged findings of the fleet. Without a control plane, the agent probes every endpoint
//! itself. All of it runs on the control thread; requests only read which endpoints to skip.

mod addresses;
pub mod ask;
pub(crate) mod control;
pub(crate) mod findings;
pub mod prober;

use std::collections::BTreeSet;

/// Unhealthy endpoints of one backend, as in the fleet file. Swapped as a whole.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Unhealthy(pub(crate) BTreeSet<String>);
