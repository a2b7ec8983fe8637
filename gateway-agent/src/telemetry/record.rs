//! The data recorded about a finished request, for the access log and traces.
//!
//! A record is handed to another thread, so it holds only owned values of bounded size, and never
//! refers to a connection's buffer.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use agent_core::admit::counts::diversion::DiversionReason;
use fleet_config::Endpoint;
use fleet_rules::{
    breaker::Version,
    ids::{BackendName, ServiceName},
};
use http::{HeaderValue, StatusCode};

use crate::{
    request::agent_error::Detail,
    telemetry::context::{Flags, SpanId, TraceId},
};

/// The maximum length of a request path in the access log and in spans, in bytes. A longer path is
/// truncated.
pub(crate) const MAX_PATH: usize = 1024;

/// The maximum length of a request's host in the access log and in spans, in bytes. This is enough
/// for the longest DNS name and a port.
pub(crate) const MAX_HOST: usize = 260;

/// The maximum length of a `User-Agent` header in the access log and in spans, in bytes. A longer
/// value is truncated.
pub(crate) const MAX_USER_AGENT: usize = 256;

/// The maximum length of a request method in the access log and in spans, in bytes. A longer method
/// is truncated.
pub(crate) const MAX_METHOD: usize = 32;

/// The maximum size of a `tracestate` in a span, in bytes. A longer one is omitted.
pub(crate) const MAX_STATE: usize = 512;

/// The maximum number of attempts recorded in detail for one request. Later attempts are only
/// counted.
pub(crate) const MAX_ATTEMPTS: usize = 8;

/// The data recorded about one request, from the arrival of its headers to the end of its response.
#[derive(Debug, Clone)]
pub(crate) struct Record {
    /// The time when the request headers arrived.
    pub(crate) at: SystemTime,
    /// The time from the arrival of the request until the last response byte was passed to the
    /// client's connection, or until the client disconnected.
    pub(crate) duration: Duration,
    /// The time from the arrival of the request until the response headers were passed to the
    /// client's connection.
    pub(crate) first_byte: Option<Duration>,
    pub(crate) method: Box<str>,
    /// The host and port as the client sent them, or empty if the request had no host.
    pub(crate) host: Box<str>,
    /// The path as the client sent it. The query is omitted because it may contain secrets.
    pub(crate) path: Box<str>,
    pub(crate) user_agent: Option<Box<str>>,
    pub(crate) request_id: Option<HeaderValue>,
    pub(crate) version: http::Version,
    pub(crate) client: HeaderValue,
    /// The scheme that the client used: `http` or `https`.
    pub(crate) scheme: &'static str,
    pub(crate) service: Option<ServiceName>,
    /// The path pattern of the matched route. Set only for traced requests.
    pub(crate) route: Option<Arc<str>>,
    /// The response status, or `None` if the client disconnected before the response.
    pub(crate) status: Option<StatusCode>,
    /// The `grpc-status` from the response headers or trailers.
    pub(crate) grpc_status: Option<u16>,
    /// The contents of the `x-rampmeter` header, which says why the agent generated the response
    /// itself. `None` if the response came from a backend.
    pub(crate) answer: Option<Ours>,
    /// The specific cause of an error response that the agent generated. Set when the response's
    /// `reason` can have several causes.
    pub(crate) detail: Option<Detail>,
    /// The reason why the response ended early, if it did.
    pub(crate) broken: Option<&'static str>,
    /// The name of the setting, such as a timeout, that ended the response early.
    pub(crate) ended_by: Option<&'static str>,
    pub(crate) request_bytes: u64,
    /// The size of the response body sent, in bytes.
    pub(crate) response_bytes: u64,
    /// The details of the first [`MAX_ATTEMPTS`] attempts to send the request to a backend.
    pub(crate) attempts: Vec<AttemptRecord>,
    /// The first backend that the agent skipped for this request in favour of another region, and
    /// the reason for skipping it.
    pub(crate) moved: Option<(BackendName, DiversionReason)>,
    /// The total number of attempts to send the request to a backend, including attempts that did
    /// not fit in `attempts`.
    pub(crate) tries: u32,
    /// The number of failed requests that the rate limit has kept out of the access log since the
    /// previous logged failure.
    pub(crate) suppressed: u64,
    /// The request's trace context, or `None` if tracing is disabled.
    pub(crate) trace: Option<Trace>,
}

/// The contents of the `x-rampmeter` header of a response that the agent generated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Ours {
    pub(crate) reason: Box<str>,
    pub(crate) backend: Option<Box<str>>,
    pub(crate) decision: Option<Box<str>>,
}

/// The trace context of a request.
#[derive(Debug, Clone)]
pub(crate) struct Trace {
    pub(crate) id: TraceId,
    /// The client's span, or `None` if the agent started the trace.
    pub(crate) parent: Option<SpanId>,
    /// The ID of the server span that represents the agent's handling of the request.
    pub(crate) span: SpanId,
    pub(crate) flags: Flags,
    /// The client's `tracestate` header, for use in spans. Empty if the header is forwarded but is
    /// too long for a span. `None` if the header is missing or cannot be forwarded.
    pub(crate) state: Option<Box<str>>,
}

/// The data recorded about one attempt to send a request to a backend.
#[derive(Debug, Clone)]
pub(crate) struct AttemptRecord {
    pub(crate) backend: BackendName,
    pub(crate) endpoint: Endpoint,
    /// The version of the control plane decision that was active for the backend when this attempt
    /// was admitted.
    pub(crate) decision: Version,
    /// The time from the start of the request to the start of this attempt.
    pub(crate) started: Duration,
    /// The time from the start of the request until this attempt received response headers or
    /// failed.
    pub(crate) answered: Option<Duration>,
    pub(crate) status: Option<StatusCode>,
    /// The reason why the attempt got no response.
    pub(crate) fault: Option<&'static str>,
    pub(crate) http2: bool,
    /// The path sent to the backend, if it differs from the client's. Set only for traced requests.
    pub(crate) path: Option<Box<str>>,
    /// The ID of this attempt's span, which the backend sees as its parent. Set only for traced
    /// requests.
    pub(crate) span: Option<SpanId>,
}

impl Record {
    /// Returns whether the request counts as failed, which means that the agent generated the
    /// response itself or that a server-side error occurred. Failed requests are logged regardless
    /// of the sample rate.
    pub(crate) fn is_failure(&self) -> bool {
        self.answer.is_some() || self.server_failed()
    }

    /// Returns whether the request failed on the server side: a 5xx status, a gRPC server error, or
    /// a response that was cut short by something other than the client.
    pub(crate) fn server_failed(&self) -> bool {
        let status = self.status.is_some_and(|status| status.is_server_error());
        let broken = self.broken.is_some_and(|how| how != CLIENT_GONE);
        status || broken || self.grpc_status.is_some_and(is_servers_fault)
    }
}

/// The value of a request record's `broken` field when the client disconnected before the end of
/// the response.
pub(crate) const CLIENT_GONE: &str = "client_gone";

/// Returns whether OpenTelemetry counts a gRPC status as a server error: UNKNOWN,
/// DEADLINE_EXCEEDED, UNIMPLEMENTED, INTERNAL, UNAVAILABLE or DATA_LOSS.
pub(crate) fn is_servers_fault(grpc_status: u16) -> bool {
    matches!(grpc_status, 2 | 4 | 12..=15)
}

impl Ours {
    /// Parses an `x-rampmeter` header that this agent wrote, of the form
    /// `reason=…; backend=…; decision=…`.
    pub(crate) fn read(value: &HeaderValue) -> Option<Self> {
        let text = value.to_str().ok()?;
        let part = |key: &str| {
            let mut parts = text.split("; ");
            let found = parts.find_map(|part| part.strip_prefix(key)?.strip_prefix('='));
            found.map(Box::from)
        };
        Some(Self {
            reason: part("reason")?,
            backend: part("backend"),
            decision: part("decision"),
        })
    }
}

/// Truncates `text` to at most `most` bytes, at a character boundary.
pub(crate) fn cut(text: &str, most: usize) -> &str {
    &text[..text.floor_char_boundary(most)]
}

/// Converts arbitrary bytes from a client into text of at most `most` bytes.
pub(crate) fn cut_bytes(bytes: &[u8], most: usize) -> Box<str> {
    let short = &bytes[..bytes.len().min(most)];
    // Truncate again, because an invalid byte becomes a three-byte replacement character.
    cut(&String::from_utf8_lossy(short), most).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn our_own_words_are_read_back() {
        let read = |text| Ours::read(&HeaderValue::from_static(text));
        let ours = |reason: &str, backend: Option<&str>, decision: Option<&str>| {
            Some(Ours {
                reason: reason.into(),
                backend: backend.map(Box::from),
                decision: decision.map(Box::from),
            })
        };
        let open = read("reason=open; backend=pay/eu; decision=3.42");
        assert_eq!(open, ours("open", Some("pay/eu"), Some("3.42")));
        assert_eq!(read("reason=no_route"), ours("no_route", None, None));
        let shed = read("reason=shed; service=pay; decision=3.42");
        assert_eq!(shed, ours("shed", None, Some("3.42")));
        assert_eq!(read("unlike us"), None);
    }

    #[test]
    fn values_from_clients_are_cut_and_are_text() {
        assert_eq!(cut("über", 1), "");
        assert_eq!(cut("über", 2), "ü");
        assert_eq!(&*cut_bytes(b"a\xff\xfeb", 4), "a\u{fffd}");
        assert_eq!(&*cut_bytes(b"agent/1", 256), "agent/1");
    }
}
