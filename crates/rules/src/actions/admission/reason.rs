//! The reasons why an agent rejects a request instead of forwarding it to a backend.

/// The reason why an agent rejected a request instead of forwarding it to a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RejectionReason {
    /// The backend's breaker is OPEN, either for the whole fleet or for this point of presence
    /// (POP).
    Open,
    /// The breaker is HALF_OPEN, and this request is not one of the trial requests that test for
    /// recovery.
    HalfOpen,
    /// Traffic is being restored gradually after a recovery, and this request is outside the share
    /// admitted so far.
    Ramp,
    /// The agent's local breaker rejected the request.
    Local,
    /// The backend already has the maximum number of requests in flight (`limits.max_concurrency`).
    Limit,
    /// The request waited for `limits.queue_timeout` without getting a concurrency slot.
    QueueTimeout,
    /// An operator's override blocks the backend.
    Override,
    /// The backend is being throttled because it is overloaded, and this request is outside the
    /// admitted share.
    Throttle,
    /// The request may use only the write region, which is changing, fails its checks, or is not
    /// known to this agent.
    WriteRegion,
}

impl RejectionReason {
    /// Returns the reason code used in metrics, headers and error response bodies.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::HalfOpen => "half_open",
            Self::Ramp => "ramp",
            Self::Local => "local",
            Self::Limit => "limit",
            Self::QueueTimeout => "queue_timeout",
            Self::Override => "override",
            Self::Throttle => "throttle",
            Self::WriteRegion => "write_region",
        }
    }
}
