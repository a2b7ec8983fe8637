//! What requests and the control side share, without a lock: the admission rule and
//! the routing that are read, the leases that are claimed, the counts that are written.

pub mod answers;
pub mod avoid;
pub mod backend;
pub mod backpressure;
pub(crate) mod callers;
mod deadline;
pub mod departure;
pub mod dirty_set;
pub mod diversion;
pub mod errors;
pub mod gate;
mod latency_baseline;
pub mod lease;
pub mod outliers;
pub mod overdue;
mod pending_outcome;
pub mod permit;
pub mod quota;
pub mod ranking;
mod readmit;
pub mod recorder;
pub mod refusal;
mod regions;
pub(crate) mod released;
pub mod request_class;
pub mod round_trip;
pub mod routing;
pub mod rule;
pub mod service;
pub mod shed_order;
pub mod snapshot;
pub mod split;
pub(crate) mod stall;
pub(crate) mod waits;

#[doc(hidden)]
pub use released::*;
