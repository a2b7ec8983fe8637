//! x

pub(crate) mod agent_copies;
pub(crate) mod clock;
pub(crate) mod config;
pub(crate) mod endpoint_drains;
pub(crate) mod events;
pub(crate) mod hosts;
pub(crate) mod journal;
pub(crate) mod lost_decisions;
pub(crate) mod metrics;
pub(crate) mod peers;
pub(crate) mod sessions;
pub(crate) mod shutdown;
