//! The types that describe why a request was not admitted.

use std::time::Duration;

pub use fleet_rules::admission::RejectionReason;
use fleet_rules::{
    breaker::Version,
    ids::{BackendName, ServiceName},
};

/// The details of a request that the agent did not admit to a backend.
#[derive(Debug, Clone)]
pub struct Rejected {
    /// The reason for the rejection.
    pub reason: RejectionReason,
    /// How long the client should wait before retrying. The value includes jitter and is at least 1
    /// s.
    pub retry_after: Duration,
    /// The version number of the control plane's decision that caused the rejection, or zero if the
    /// agent itself decided to reject the request.
    pub version: Version,
    /// The backend that the request was not admitted to.
    pub backend: BackendName,
}

/// The details of a request that was shed because the failover plan has no region with spare
/// capacity.
#[derive(Debug, Clone)]
pub struct Shed {
    /// How long the client should wait before retrying. The value includes jitter and is at least 1
    /// s.
    pub retry_after: Duration,
    /// The version of the failover plan that left no capacity for the request.
    pub version: Version,
    /// The service that the request was meant for.
    pub service: ServiceName,
}

/// The details of a request that exceeded its client's or its service's quota.
#[derive(Debug, Clone)]
pub struct OverQuota {
    /// How long the client should wait before retrying. The value includes jitter and is at least 1
    /// s.
    pub retry_after: Duration,
    /// The fleet-wide quota, in requests/s.
    pub rate: f64,
    /// The service whose quota was exceeded.
    pub service: ServiceName,
}

/// The reason why a request was not admitted to any region.
#[derive(Debug, Clone)]
pub enum Denied {
    /// The request exceeded its quota.
    OverQuota(OverQuota),
    /// The request was not admitted to its intended region, and no other region has spare capacity.
    Refused(Rejected),
    /// No region can take the request at the moment, but the request may wait in a queue for a free
    /// concurrency slot.
    Full(Rejected),
    /// The request was shed, because the failover plan has no region with spare capacity for it.
    Shed(Shed),
    /// The service has no backend in any region that this agent's point of presence (POP) sends
    /// requests to.
    NoRegion,
}
