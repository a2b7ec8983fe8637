//! The agent's own answers: RFC 9457 problems for HTTP, a status without a body for gRPC. The
//! field `x-rampmeter` marks them and has the reason.
//!
//! Names and reasons here are of `[A-Za-z0-9._/-]`, so nothing needs escaping.

mod words;

use std::time::Duration;

use breaker_core::breaker::Version;
use bytes::Bytes;
use fleet_client::admit::refusal::{OverQuota, Refusal, Shed};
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

/// All methods but CONNECT, the only one that is refused.
pub(crate) const METHODS: HeaderValue =
    HeaderValue::from_static("GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS, TRACE");

/// Raw answer to an HTTP/1 client whose header was not complete in time, as hyper has no
/// request to answer yet.
pub(crate) const HEADER_TIMEOUT: &str = "HTTP/1.1 408 Request Timeout\r\n\
    content-type: application/problem+json\r\n\
    content-length: 138\r\n\
    connection: close\r\n\
    x-rampmeter: reason=header_timeout\r\n\r\n\
    {\"type\":\"about:blank\",\"title\":\"Request Timeout\",\"status\":408,\
    \"detail\":\"the request header did not end in time\",\"reason\":\"header_timeout\"}\n";

/// The same for a small body that was awaited with its header.
pub(crate) const BODY_TIMEOUT: &str = "HTTP/1.1 408 Request Timeout\r\n\
    content-type: application/problem+json\r\n\
    content-length: 147\r\n\
    connection: close\r\n\
    x-rampmeter: reason=body_stalled\r\n\r\n\
    {\"type\":\"about:blank\",\"title\":\"Request Timeout\",\"status\":408,\
    \"detail\":\"the rest of the request body did not come in time\",\"reason\":\"body_stalled\"}\n";

/// The answer to a refused request: the fast one.
pub(crate) fn refused(refusal: &Refusal, grpc: bool) -> Response<Body> {
    let face = face(
        StatusCode::SERVICE_UNAVAILABLE,
        code::UNAVAILABLE,
        refusal.reason.as_str(),
        "the backend is not taking this request now; come back after Retry-After",
    );
    let subject = Some(Subject::Backend(refusal.backend.as_str()));
    let wait = Some(refusal.retry_after);
    answer(&face, subject, Some(refusal.version), wait, grpc)
}

/// The answer to a request that no region has room for.
pub(crate) fn shed(shed: &Shed, grpc: bool) -> Response<Body> {
    let face = face(
        StatusCode::SERVICE_UNAVAILABLE,
        code::UNAVAILABLE,
        "shed",
        "the service has no room for this request in any region; come back after Retry-After",
    );
    let subject = Some(Subject::Service(shed.service.as_str()));
    let wait = Some(shed.retry_after);
    answer(&face, subject, Some(shed.version), wait, grpc)
}

/// The answer to a request over its quota, with the fields of
/// draft-ietf-httpapi-ratelimit-headers-10.
pub(crate) fn over_quota(over: &OverQuota, grpc: bool) -> Response<Body> {
    let face = face(
        StatusCode::TOO_MANY_REQUESTS,
        code::RESOURCE_EXHAUSTED,
        "quota",
        "this is more than the quota allows; come back after Retry-After",
    );
    let subject = Some(Subject::Service(over.service.as_str()));
    let mut response = answer(&face, subject, None, Some(over.retry_after), grpc);
    let (quota, window) = policy(over.rate);
    let wait = whole_seconds(over.retry_after);
    let headers = response.headers_mut();
    let mut field = |name, text: String| {
        // Digits and punctuation always make a value.
        if let Ok(value) = HeaderValue::from_maybe_shared(Bytes::from(text)) {
            headers.insert(name, value);
        }
    };
    field(RATE_LIMIT_POLICY, format!("\"quota\";q={quota};w={window}"));
    field(RATE_LIMIT, format!("\"quota\";r=0;t={wait}"));
    response
}

/// Longest window for rates of at least one request in it.
const MAX_WINDOW: u64 = 60;

/// A rate as whole requests in whole seconds: the shortest window with an error below a
/// thousandth, rounded down.
fn policy(rate: f64) -> (u64, u64) {
    let least = (1.0 / rate).ceil().max(1.0) as u64;
    let within = |window: u64| ((rate * window as f64 + 1e-9) as u64, window);
    let mut windows = (least..=MAX_WINDOW).map(within);
    let right = |(quota, window): &(u64, u64)| *quota as f64 >= 0.999 * rate * *window as f64;
    windows
        .find(right)
        .unwrap_or_else(|| within(least.max(MAX_WINDOW)))
}

/// The answer to a request that failed; with the backend, and the decision it
/// was admitted under, if it got that far.
pub(crate) fn fault(fault: AgentError, at: Option<(&str, Version)>, grpc: bool) -> Response<Body> {
    // These resolve themselves soon.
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
    let (backend, version) = at.unzip();
    answer(
        &fault.face(),
        backend.map(Subject::Backend),
        version,
        wait,
        grpc,
    )
}

fn answer(
    face: &Face,
    subject: Option<Subject<'_>>,
    version: Option<Version>,
    wait: Option<Duration>,
    grpc: bool,
) -> Response<Body> {
    let (text, ours) = words(face, subject, version);
    let mut response = match grpc {
        true => status_only(face, wait),
        false => problem(face, text, wait),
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
        // Words and numbers always make a value.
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

/// Rounded up, and at least 1, as 0 would cause a storm of retries.
fn whole_seconds(wait: Duration) -> u64 {
    let partial = u64::from(wait.subsec_nanos() > 0);
    (wait.as_secs() + partial).max(1)
}

#[cfg(test)]
mod tests;
