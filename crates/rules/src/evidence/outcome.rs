//! Classifies the outcomes of requests. Every forwarded request has exactly one class.

/// How a forwarded request ended, as the breaker counts it. Requests that an agent rejects itself
/// are not classified, because they say nothing about the backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum OutcomeClass {
    /// The backend sent a response that is neither a failure nor an overload response.
    Success,
    /// The backend, or the path to it, failed.
    Failure(FailureKind),
    /// The backend rejected the request as overloaded. It sent status 503 or 429, gRPC
    /// `RESOURCE_EXHAUSTED`, or gRPC `UNAVAILABLE` with a retry delay (pushback).
    Overload,
    /// The client disconnected first, which says nothing about the backend.
    ClientGone,
}

/// The kind of a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum FailureKind {
    /// No connection could be made.
    Connect,
    /// One of the agent's timeouts expired while it was waiting for the backend.
    Timeout,
    /// The connection ended, or sent invalid data, before the response was complete.
    Reset,
    /// The backend responded with a 5xx status other than 503, which counts as overload instead.
    /// Statuses that the service lists in `breaker.failure_statuses` also have this kind.
    Http5xx,
    /// The backend responded with the gRPC status `UNKNOWN`, `DEADLINE_EXCEEDED`, `INTERNAL`,
    /// `UNAVAILABLE` or `DATA_LOSS`.
    Grpc,
}

/// Counts of failures by kind, and of clients that gave up waiting.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FailureCounts {
    /// The number of requests for which no connection could be made.
    pub connect: u64,
    /// The number of requests for which one of the agent's timeouts expired.
    pub timeout: u64,
    /// The number of requests whose connection closed, or sent invalid data, before the response
    /// was complete.
    pub reset: u64,
    /// The number of 5xx responses other than 503.
    pub http_5xx: u64,
    /// The number of responses with a gRPC status that counts as a failure.
    pub grpc: u64,
    /// The number of clients that disconnected after waiting far longer than the baseline latency.
    pub abandoned: u64,
}

impl FailureCounts {
    /// Returns whether most failures are error responses.
    pub(crate) const fn are_mostly_responses(&self) -> bool {
        let others = self.connect.saturating_add(self.reset);
        self.http_5xx.saturating_add(self.grpc) > others.saturating_add(self.timeout)
    }
}

impl std::ops::AddAssign for FailureCounts {
    fn add_assign(&mut self, rhs: Self) {
        let pairs = [
            (&mut self.connect, rhs.connect),
            (&mut self.timeout, rhs.timeout),
            (&mut self.reset, rhs.reset),
            (&mut self.http_5xx, rhs.http_5xx),
            (&mut self.grpc, rhs.grpc),
            (&mut self.abandoned, rhs.abandoned),
        ];
        for (mine, theirs) in pairs {
            *mine = mine.saturating_add(theirs);
        }
    }
}

impl OutcomeClass {
    /// Returns whether the backend sent a complete response, which may be an error.
    pub const fn is_response(self) -> bool {
        use FailureKind::{Grpc, Http5xx};
        matches!(
            self,
            Self::Success | Self::Overload | Self::Failure(Http5xx | Grpc)
        )
    }

    /// Classifies an HTTP status code from the backend as a success, a failure or an overload
    /// response.
    pub const fn of_http_status(status: u16) -> Self {
        match status {
            429 | 503 => Self::Overload,
            500..=599 => Self::Failure(FailureKind::Http5xx),
            _ => Self::Success,
        }
    }

    /// Classifies a `grpc-status` as a success, a failure or an overload response. `pushback` is
    /// true if the response also had `grpc-retry-pushback-ms`.
    pub const fn of_grpc_status(status: u32, pushback: bool) -> Self {
        match status {
            8 => Self::Overload,
            14 if pushback => Self::Overload,
            2 | 4 | 13 | 14 | 15 => Self::Failure(FailureKind::Grpc),
            _ => Self::Success,
        }
    }
}
