//! Decides the state of each backend's breaker and each service's failover plan, and commits these
//! decisions to the store.

pub mod candidate;
pub mod commit;
pub mod coordinator;
pub mod drills;
pub mod probes;
pub mod settle;
