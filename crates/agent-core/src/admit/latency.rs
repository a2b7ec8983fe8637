//! Detects the requests that take much longer than their baseline latency.

pub(super) mod baseline;
pub mod bodies;
pub(super) mod deadline;
pub(crate) mod long_polls;
pub mod overdue;
pub mod request_class;
pub mod round_trip;
pub(crate) mod stall;
pub mod streams;
mod wait_hint;
