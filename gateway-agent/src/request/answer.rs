//! Builds the responses that the agent generates itself: RFC 9457 problem documents for HTTP, and a
//! status without a body for gRPC. The `x-rampmeter` header marks these responses and carries the
//! reason code.
//!
//! Names and reason codes contain only `[A-Za-z0-9._/-]`, so they need no escaping.

mod words;

use std::time::Duration;

use agent_core::admit::rejection::{OverQuota, Rejected, Shed};
use bytes::Bytes;
use fleet_config::RejectionStatus;
use fleet_rules::breaker::Version;
use http::{HeaderName, HeaderValue, Response, StatusCode, header};

use self::words::{Subject, words};
use crate::request::{
    agent_error::{AgentError, Face, GRPC_MESSAGE, GRPC_STATUS, OURS, code, face},
    body::Body,
};

pub(super) const GRPC_PUSHBACK: HeaderName = HeaderName::from_static("grpc-retry-pushback-ms");
const RATE_LIMIT: HeaderName = HeaderName::from_static("ratelimit");
const RATE_LIMIT_POLICY: HeaderName = HeaderName::from_static("ratelimit-policy");
const PROBLEM: HeaderValue = HeaderValue::from_static("application/problem+json");
const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");

/// The value of the `Allow` header in the agent's 405 responses. It omits CONNECT, the only method
/// that the agent rejects.
pub(crate) const METHODS: HeaderValue =
    HeaderValue::from_static("GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS, TRACE");

/// The raw 408 response for an HTTP/1 client that did not send its request headers in time. It is
/// written directly, because hyper has no request to respond to yet.
pub(crate) const HEADER_TIMEOUT: &str = "HTTP/1.1 408 Request Timeout\r\n\
    content-type: application/problem+json\r\n\
    content-length: 138\r\n\
    connection: close\r\n\
    x-rampmeter: reason=header_timeout\r\n\r\n\
    {\"type\":\"about:blank\",\"title\":\"Request Timeout\",\"status\":408,\
    \"detail\":\"the request header did not end in time\",\"reason\":\"header_timeout\"}\n";

/// The raw 408 response for an HTTP/1 client that sent its request headers, but not its small body,
/// in time. The agent waits for a small body to be complete before it passes the request to hyper.
pub(crate) const BODY_TIMEOUT: &str = "HTTP/1.1 408 Request Timeout\r\n\
    content-type: application/problem+json\r\n\
    content-length: 147\r\n\
    connection: close\r\n\
    x-rampmeter: reason=body_stalled\r\n\r\n\
    {\"type\":\"about:blank\",\"title\":\"Request Timeout\",\"status\":408,\
    \"detail\":\"the rest of the request body did not come in time\",\"reason\":\"body_stalled\"}\n";

/// Builds the response for a request that the agent rejects without contacting the backend, for
/// example because the backend's breaker is open.
pub(crate) fn refused(refusal: &Rejected, status: RejectionStatus, grpc: bool) -> Response<Body> {
    let face = face(
        StatusCode::SERVICE_UNAVAILABLE,
        code::UNAVAILABLE,
        refusal.reason.as_str(),
        "the backend is not accepting this request right now; try again after the Retry-After \
         delay",
    );
    let subject = Some(Subject::Backend(refusal.backend.as_str()));
    let wait = Some(refusal.retry_after);
    answer(
        &face.with_status(status),
        subject,
        Some(refusal.version),
        wait,
        grpc,
    )
}

/// Builds the response for a request that was shed because no region has spare capacity.
pub(crate) fn shed(shed: &Shed, status: RejectionStatus, grpc: bool) -> Response<Body> {
    let face = face(
        StatusCode::SERVICE_UNAVAILABLE,
        code::UNAVAILABLE,
        "shed",
        "no region of the service has spare capacity for this request; try again after the \
         Retry-After delay",
    );
    let subject = Some(Subject::Service(shed.service.as_str()));
    let wait = Some(shed.retry_after);
    answer(
        &face.with_status(status),
        subject,
        Some(shed.version),
        wait,
        grpc,
    )
}

/// Builds the 429 response for a request over its quota, with the headers from
/// draft-ietf-httpapi-ratelimit-headers-10.
pub(crate) fn over_quota(over: &OverQuota, grpc: bool) -> Response<Body> {
    let face = face(
        StatusCode::TOO_MANY_REQUESTS,
        code::RESOURCE_EXHAUSTED,
        "quota",
        "the request quota is exceeded; try again after the Retry-After delay",
    );
    let subject = Some(Subject::Service(over.service.as_str()));
    let mut response = answer(&face, subject, None, Some(over.retry_after), grpc);
    let (quota, window) = policy(over.rate);
    let wait = whole_seconds(over.retry_after);
    let headers = response.headers_mut();
    let mut field = |name, text: String| {
        // The conversion cannot fail, because the rate limit text is always a valid header value.
        if let Ok(value) = HeaderValue::from_maybe_shared(Bytes::from(text)) {
            headers.insert(name, value);
        }
    };
    field(RATE_LIMIT_POLICY, format!("\"quota\";q={quota};w={window}"));
    field(RATE_LIMIT, format!("\"quota\";r=0;t={wait}"));
    response
}

/// The longest time window advertised in the `RateLimit-Policy` header, in seconds. A longer window
/// is used only if the quota is so low that this one would not allow one whole request.
const MAX_WINDOW: u64 = 60;

/// Converts a quota's `rate` per second into the two integers of the `RateLimit-Policy` header: a
/// number of requests and a window in seconds. For example, 2.5 becomes 5 requests per 2 seconds.
/// The request count is rounded down, and the shortest window with a rounding error below 0.1% is
/// chosen.
fn policy(rate: f64) -> (u64, u64) {
    let least = (1.0 / rate).ceil().max(1.0) as u64;
    let within = |window: u64| ((rate * window as f64 + 1e-9) as u64, window);
    let mut windows = (least..=MAX_WINDOW).map(within);
    let right = |(quota, window): &(u64, u64)| *quota as f64 >= 0.999 * rate * *window as f64;
    windows
        .find(right)
        .unwrap_or_else(|| within(least.max(MAX_WINDOW)))
}

/// Builds the error response for a failed request. If the request was admitted to a backend, `at`
/// holds the backend's name and the version of the decision that admitted the request. Both are
/// reported to the client.
pub(crate) fn fault(
    fault: AgentError,
    at: Option<(&str, Version)>,
    status: RejectionStatus,
    grpc: bool,
) -> Response<Body> {
    // These errors are temporary, so tell the client to retry after a second.
    let wait = matches!(
        fault,
        AgentError::Limit
            | AgentError::Full
            | AgentError::ShuttingDown
            | AgentError::NoRegion
            | AgentError::Unconfigured
            | AgentError::NoEndpoints
            | AgentError::AuthUnavailable
    )
    .then_some(Duration::from_secs(1));
    // `Full`, `ShuttingDown` and `Unconfigured` keep their 503, because they concern the whole
    // agent. A gateway in front is then right to prefer another agent.
    let face = match fault {
        AgentError::Limit | AgentError::NoRegion | AgentError::NoEndpoints => {
            fault.face().with_status(status)
        }
        _ => fault.face(),
    };
    let (backend, version) = at.unzip();
    answer(&face, backend.map(Subject::Backend), version, wait, grpc)
}

fn answer(
    face: &Face,
    subject: Option<Subject<'_>>,
    version: Option<Version>,
    wait: Option<Duration>,
    grpc: bool,
) -> Response<Body> {
    let (text, ours) = words(face, subject, version);
    let mut response = if grpc {
        status_only(face, wait)
    } else {
        problem(face, text, wait)
    };
    let headers = response.headers_mut();
    headers.insert(OURS, ours);
    if face.close {
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    if face.status == StatusCode::METHOD_NOT_ALLOWED {
        headers.insert(header::ALLOW, METHODS);
    }
    if face.status == StatusCode::UNAUTHORIZED && !grpc {
        headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response
}

fn status_only(face: &Face, wait: Option<Duration>) -> Response<Body> {
    let mut response = Response::new(Body::Empty);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, GRPC);
    headers.insert(GRPC_STATUS, u16::from(face.grpc).into());
    let message = match face.detail.excess {
        None => HeaderValue::from_static(face.detail.text),
        // The fallback is never used, because the description is always a valid header value.
        Some(_) => HeaderValue::try_from(face.detail.to_string())
            .unwrap_or(HeaderValue::from_static(face.detail.text)),
    };
    headers.insert(GRPC_MESSAGE, message);
    if let Some(wait) = wait {
        let millis = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
        headers.insert(GRPC_PUSHBACK, millis.into());
    }
    response
}

fn problem(face: &Face, text: Bytes, wait: Option<Duration>) -> Response<Body> {
    let mut response = Response::new(Body::Full(text));
    *response.status_mut() = face.status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, PROBLEM);
    if let Some(wait) = wait {
        headers.insert(header::RETRY_AFTER, whole_seconds(wait).into());
    }
    response
}

/// Converts a delay to whole seconds for `Retry-After`. Rounds up to at least 1, because 0 would
/// cause a retry storm.
fn whole_seconds(wait: Duration) -> u64 {
    let partial = u64::from(wait.subsec_nanos() > 0);
    (wait.as_secs() + partial).max(1)
}

#[cfg(test)]
mod tests;
