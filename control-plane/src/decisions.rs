//! Decides the state of each backend's breaker and each service's failover plan, and commits these
//! decisions to the store.

pub mod candidate;
pub mod commit;
pub(crate) mod concurrency_limits;
pub(crate) mod config_changes;
pub mod coordinator;
pub mod drills;
pub(crate) mod health_checks;
pub(crate) mod published;
pub(crate) mod quotas;
pub(crate) mod rollouts;
pub(crate) mod shared_resources;
pub(crate) mod splits;
