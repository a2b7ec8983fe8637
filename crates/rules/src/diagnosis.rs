//! What the [evidence](crate::evidence) means: which condition a backend is in, where a fault lies, and
//! whether an intervention has helped.

pub mod capacity;
pub(crate) mod comparison;
pub(crate) mod condition;
pub mod effect;
pub mod heavy_clients;
pub mod incident;
pub(crate) mod locate;
pub mod outliers;
pub mod queue;
pub mod region;
pub mod standby;
pub mod verdict;
pub(crate) mod warmup;
