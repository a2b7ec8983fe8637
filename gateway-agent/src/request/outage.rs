//! Decides for which failures the client may get a stale cached response instead of the error
//! (`stale-if-error`).

use futures_util::FutureExt;
use http::StatusCode;
use http_body_util::BodyExt;

use crate::request::{agent_error::AgentError, body::Body, rejection::Rejection};

/// The maximum number of body frames to read from an error response that is being discarded.
/// Reading the body to its end allows the backend connection to be reused.
const LEFTOVERS: usize = 16;

/// Returns whether `status` is a server error that the agent may replace with a stale cached
/// response (RFC 5861 §4).
pub(crate) fn is_failure(status: StatusCode) -> bool {
    matches!(status.as_u16(), 500 | 502 | 503 | 504)
}

/// Returns whether a rejection means that the service is unavailable. Exceeded quotas and stalled
/// request bodies are the client's fault and do not count.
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

/// Returns whether the rejection came from an attempt to forward the request, including an attempt
/// that could not reach the backend.
pub(crate) fn is_forwarded(rejection: &Rejection) -> bool {
    matches!(rejection, Rejection::ErrorAt(fault, ..) if !matches!(fault, AgentError::Limit | AgentError::NoEndpoints))
}

/// Drains the body of an error response that is being discarded, as far as the body has already
/// arrived. This lets the backend connection be reused, because opening new connections during an
/// outage would be too expensive.
pub(crate) fn finish(mut body: Body) {
    for _ in 0..LEFTOVERS {
        if !matches!(body.frame().now_or_never(), Some(Some(Ok(_)))) {
            break;
        }
    }
}
