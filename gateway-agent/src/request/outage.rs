//! When a cached answer may replace a failure.

use futures_util::FutureExt;
use http::StatusCode;
use http_body_util::BodyExt;

use crate::request::{agent_error::AgentError, body::Body, rejection::Rejection};

/// Frames of a failed answer to read so that its connection can be reused.
const LEFTOVERS: usize = 16;

/// Statuses for which RFC 5861 §4 allows a stale answer.
pub(crate) fn is_failure(status: StatusCode) -> bool {
    matches!(status.as_u16(), 500 | 502 | 503 | 504)
}

/// Whether backends failed the request. Exceeded quotas and stalled bodies are the client's
/// fault.
pub(crate) fn is_outage(rejection: &Rejection) -> bool {
    match rejection {
        Rejection::Refused(_) | Rejection::Shed(_) => true,
        Rejection::OverQuota(_) => false,
        Rejection::Error(fault) | Rejection::ErrorAt(fault, ..) => matches!(
            fault,
            AgentError::NoRegion
                | AgentError::NoEndpoints
                | AgentError::Limit
                | AgentError::Connect
                | AgentError::ConnectTimeout
                | AgentError::Reset
                | AgentError::Upgraded
                | AgentError::Oversized(_)
                | AgentError::Coded
                | AgentError::Timeout
                | AgentError::Drill(_)
        ),
    }
}

/// Whether the request was forwarded, or would have been to a reachable backend.
pub(crate) fn is_forwarded(rejection: &Rejection) -> bool {
    matches!(rejection, Rejection::ErrorAt(fault, ..) if !matches!(fault, AgentError::Limit | AgentError::NoEndpoints))
}

/// Reads the received part of a failed answer's body, so that its connection can be reused.
/// During an outage, new connections would be too expensive.
pub(crate) fn finish(mut body: Body) {
    for _ in 0..LEFTOVERS {
        if !matches!(body.frame().now_or_never(), Some(Some(Ok(_)))) {
            break;
        }
    }
}
