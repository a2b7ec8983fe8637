//! Admission control, and the state that requests share with the background task that talks to the
//! control plane. Requests read admission rules and routing, claim trial leases and update
//! counters, all without taking a lock.

pub mod avoid;
pub mod backend;
pub mod backpressure;
pub mod counts;
pub mod gate;
pub mod latency;
pub mod lease;
pub mod outliers;
pub mod permit;
pub mod quota;
pub mod ranking;
pub mod rejection;
pub mod routing;
pub mod rule;
pub(crate) mod samples;
pub mod service;
pub mod shed_order;
pub mod snapshot;
pub mod usable;
