//! x

pub(crate) mod evaluation_queue;
pub(crate) mod report_requests;
pub(crate) mod route_usage;
pub(crate) mod snapshots;
pub(crate) mod statistics;
