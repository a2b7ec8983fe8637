//! What requests and the control side share, without a lock: the admission rule and
//! the routing that are read, the leases that are claimed, the counts that are written.

pub(crate) mod avoid;
pub mod backend;
pub(crate) mod callers;
mod deadline;
pub(crate) mod departure;
pub(crate) mod dirty_set;
pub(crate) mod diversion;
pub(crate) mod failover;
pub mod gate;
mod latency_baseline;
pub mod lease;
pub mod outliers;
pub(crate) mod overdue;
mod pending_outcome;
pub mod permit;
pub(crate) mod queue;
pub mod quota;
mod readmit;
pub mod recorder;
pub mod refusal;
mod regions;
mod released;
pub(crate) mod repeats;
pub mod request_class;
pub(crate) mod round_trip;
pub mod routing;
pub mod rule;
pub mod service;
pub(crate) mod shed_order;
pub(crate) mod slots;
pub mod snapshot;
pub(crate) mod spill;
pub(crate) mod split;
pub(crate) mod stall;
pub(crate) mod waits;

#[doc(hidden)]
pub use released::*;
