//! How long requests usually take, and which ones are late.

pub(super) mod baseline;
pub(super) mod deadline;
pub mod overdue;
pub mod request_class;
pub mod round_trip;
pub(crate) mod stall;
