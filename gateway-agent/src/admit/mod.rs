//! What requests and the control side share, without a lock: the admission rule and
//! the way that are read, the leases that are claimed, the counts that are written.

pub mod accused;
pub(crate) mod avoid;
pub mod backend;
pub mod blame;
pub(crate) mod callers;
mod deadline;
pub(crate) mod departure;
pub(crate) mod diversion;
pub(crate) mod failover;
pub mod gate;
pub mod kind;
pub mod lease;
pub(crate) mod overdue;
mod owed;
pub mod permit;
pub(crate) mod queue;
pub mod quota;
mod readmit;
pub mod recorder;
pub mod refusal;
mod regions;
pub(crate) mod repeats;
pub(crate) mod round_trip;
pub mod rule;
pub mod service;
mod shed_order;
pub(crate) mod slots;
pub mod snapshot;
pub(crate) mod spill;
pub(crate) mod stall;
pub mod stance;
pub mod steer;
pub(crate) mod touched;
mod usual;
pub(crate) mod waits;
pub mod way;
