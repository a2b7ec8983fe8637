//! The reasons for which a gateway refuses a request to a backend.

/// Why a backend's gate refuses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RefusalReason {
    /// The fleet's or the POP's breaker is OPEN.
    Open,
    /// It is HALF_OPEN and this request holds no trial lease.
    HalfOpen,
    /// Over the ramp's admission.
    Ramp,
    /// This agent's own breaker.
    Local,
    /// `limits.max_concurrency` requests are in flight.
    Limit,
    /// It waited for `limits.queue_timeout` without a free slot.
    QueueTimeout,
    /// An operator's override.
    Override,
    /// The fleet's throttle.
    Throttle,
}

impl RefusalReason {
    /// The reason in metrics, headers and problem bodies.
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
