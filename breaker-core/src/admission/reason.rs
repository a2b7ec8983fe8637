//! The reasons why a gateway rejects a request instead of forwarding it to a backend.

/// The reason why a gateway rejected a request to a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RefusalReason {
    /// The fleet's or the POP's breaker is OPEN.
    Open,
    /// The breaker is HALF_OPEN, and this request is not a trial request.
    HalfOpen,
    /// The request is beyond the share that the recovery ramp admits.
    Ramp,
    /// The agent's local breaker rejected the request.
    Local,
    /// `limits.max_concurrency` requests are in flight.
    Limit,
    /// The request waited for `limits.queue_timeout` without getting a concurrency slot.
    QueueTimeout,
    /// An operator's override blocks the backend.
    Override,
    /// The request is beyond the share that the fleet's throttle admits.
    Throttle,
}

impl RefusalReason {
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
        }
    }
}
