//! Refusals and their reasons.

use std::time::Duration;

pub use breaker_core::admission::RefusalReason;
use breaker_core::{
    breaker::Version,
    ids::{BackendName, ServiceName},
};

/// A request that a backend's gate refuses.
#[derive(Debug, Clone)]
pub struct Refusal {
    /// Why.
    pub reason: RefusalReason,
    /// When to come back, jittered, at least 1 s.
    pub retry_after: Duration,
    /// The decision behind it; zero if it is ours alone.
    pub version: Version,
    /// Which backend refuses.
    pub backend: BackendName,
}

/// A request for which no region has room by the plan.
#[derive(Debug, Clone)]
pub struct Shed {
    /// When to come back, jittered, at least 1 s.
    pub retry_after: Duration,
    /// The plan's version.
    pub version: Version,
    /// The plan's service.
    pub service: ServiceName,
}

/// A request over the quota of its caller or service.
#[derive(Debug, Clone)]
pub struct OverQuota {
    /// When to come back, jittered, at least 1 s.
    pub retry_after: Duration,
    /// The fleet's whole quota, requests a second.
    pub rate: f64,
    /// The quota's service.
    pub service: ServiceName,
}

/// A request that no region takes.
#[derive(Debug, Clone)]
pub enum Denied {
    /// Over the quota.
    OverQuota(OverQuota),
    /// The region that it should go to refuses it, and no other has room.
    Refused(Refusal),
    /// The same, but it may wait in the queue.
    Full(Refusal),
    /// The plan has no region for it.
    Shed(Shed),
    /// The service is in none of the regions that this POP knows.
    NoRegion,
}
