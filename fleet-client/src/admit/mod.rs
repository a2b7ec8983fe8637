//! What requests and the control side share, without a lock: the admission rule and
//! the routing that are read, the leases that are claimed, the counts that are written.

pub mod avoid;
pub mod backend;
pub mod backpressure;
pub mod counts;
pub mod departure;
pub mod gate;
pub mod latency;
pub mod lease;
pub mod outliers;
pub mod permit;
pub mod quota;
pub mod ranking;
pub mod refusal;
pub(crate) mod released;
pub mod routing;
pub mod rule;
pub mod service;
pub mod shed_order;
pub mod snapshot;

#[doc(hidden)]
pub use released::*;
