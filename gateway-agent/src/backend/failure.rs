//! Classifies why an endpoint gave no usable response: whether that counts against the backend,
//! which error the client gets, and whether to retry.

use fleet_rules::outcome::FailureKind;
use http::{HeaderMap, Response, header};

use crate::{
    backend::{pool::ConnectError, upload::UploadFault},
    limits::{Excess, HeaderLimits},
    request::{agent_error::AgentError, validate::Invalid},
    serve::framing::CHUNKED,
};

/// The reason why an attempt produced no usable response.
#[derive(Debug)]
pub(crate) enum Failure {
    Connect(ConnectError),
    Upload(UploadFault),
    Reset(hyper::Error),
    /// A reused connection broke, and the request goes on to another endpoint. The first endpoint may
    /// only have closed an idle connection.
    Stale,
    Upgraded,
    /// The response headers exceed a limit on their size or number.
    Oversized(Excess),
    /// The response uses a transfer coding that the agent did not request.
    Coded,
    /// A timeout expired before the response headers arrived. `per_try` is true for the timeout of
    /// a single attempt, and false for a timeout of the whole request.
    Timeout {
        per_try: bool,
    },
    /// A streamed response sent its headers, but no body within `timeouts.first_byte`.
    NoFirstByte,
}

impl Failure {
    /// Classifies a hyper error that occurred before a response arrived.
    pub(crate) fn of(error: hyper::Error, limits: HeaderLimits) -> Self {
        if error.is_parse_too_large() {
            Self::Oversized(limits.exceeded_unread())
        } else {
            Self::Reset(error)
        }
    }

    /// Returns the reason why a response cannot be relayed to the client, or `None` if it can.
    pub(crate) fn of_response<B>(response: &Response<B>, limits: HeaderLimits) -> Option<Self> {
        let headers = response.headers();
        if let Some(excess) = limits.exceeded_by(headers) {
            return Some(Self::Oversized(excess));
        }
        let coded = headers.contains_key(header::TRANSFER_ENCODING) && is_coded(headers);
        coded.then_some(Self::Coded)
    }

    /// Returns whether the backend sent a response that cannot be relayed to the client.
    pub(crate) fn is_unfit_answer(&self) -> bool {
        matches!(self, Self::Oversized(_) | Self::Coded)
    }

    /// Returns the kind of failure to count against the backend, or `None` if the backend is not at
    /// fault.
    pub(crate) fn held_against_backend(&self) -> Option<FailureKind> {
        match self {
            Self::Connect(ConnectError::Limit)
            | Self::Upload(_)
            | Self::Oversized(_)
            | Self::Coded => None,
            Self::Connect(_) => Some(FailureKind::Connect),
            Self::Reset(_) | Self::Stale | Self::Upgraded => Some(FailureKind::Reset),
            Self::NoFirstByte | Self::Timeout { .. } => Some(FailureKind::Timeout),
        }
    }

    /// Returns whether the endpoint reset the stream with `REFUSED_STREAM`. Despite RFC 9113 §8.7,
    /// the request may have been processed: HAProxy also sends this code when its server closes the
    /// connection without a response. An incomplete request body proves nothing either, because an
    /// application can act on the headers or on the first message of a stream.
    pub(crate) fn is_refused_stream(&self) -> bool {
        self.remote_http2_error().is_some_and(|error| {
            error.is_reset() && error.reason() == Some(h2::Reason::REFUSED_STREAM)
        })
    }

    /// Returns whether the endpoint sent a GOAWAY that excludes this stream, which proves that it
    /// did not process the request (RFC 9113 §6.8).
    pub(crate) fn is_go_away(&self) -> bool {
        self.remote_http2_error().is_some_and(h2::Error::is_go_away)
    }

    /// Returns whether the connection or stream broke while the endpoint may have been processing the
    /// request. An endpoint that turns a stream away is still running.
    pub(crate) fn is_broken_connection(&self) -> bool {
        matches!(self, Self::Reset(error) if !error.is_canceled())
            && !self.is_go_away()
            && !self.is_refused_stream()
    }

    /// Returns the HTTP/2 error if this failure was caused by an RST_STREAM or GOAWAY frame from
    /// the endpoint, or `None` for any other failure.
    fn remote_http2_error(&self) -> Option<&h2::Error> {
        let Self::Reset(error) = self else {
            return None;
        };
        let cause = std::error::Error::source(error)?.downcast_ref::<h2::Error>()?;
        cause.is_remote().then_some(cause)
    }

    pub(crate) fn fault(&self) -> AgentError {
        match self {
            Self::Connect(ConnectError::Limit) => AgentError::Limit,
            Self::Connect(ConnectError::Timeout(_)) => AgentError::ConnectTimeout,
            Self::Connect(_) => AgentError::Connect,
            Self::Upload(UploadFault::TooLarge) => AgentError::BodyTooLarge,
            Self::Upload(UploadFault::Stalled | UploadFault::Gone) => AgentError::BodyStalled,
            Self::Upload(UploadFault::Malformed) => {
                AgentError::Invalid(Invalid::Ambiguous("the body has a malformed chunk"))
            }
            Self::Reset(_)
            | Self::Stale
            | Self::Upload(UploadFault::Superseded | UploadFault::Over) => AgentError::Reset,
            Self::Oversized(excess) => AgentError::Oversized(*excess),
            Self::Coded => AgentError::Coded,
            Self::Upgraded => AgentError::Upgraded,
            Self::NoFirstByte | Self::Timeout { .. } => AgentError::Timeout,
        }
    }

    /// Returns whether this failure is worth retrying, assuming that the request is safe to send
    /// twice. A timeout of the whole request is not retried, because retries would make a slow
    /// backend even slower.
    pub(crate) fn is_worth_it(&self) -> bool {
        match self {
            Self::Connect(ConnectError::Limit)
            | Self::Upload(_)
            | Self::Upgraded
            | Self::Oversized(_)
            | Self::Coded => false,
            Self::Connect(_) | Self::Reset(_) | Self::Stale | Self::NoFirstByte => true,
            Self::Timeout { per_try } => *per_try,
        }
    }
}

/// Returns whether a response has a transfer coding other than chunked. Such a response cannot be
/// relayed, because the client would receive the encoded bytes without the `Transfer-Encoding`
/// header needed to decode them.
fn is_coded(headers: &HeaderMap) -> bool {
    let codings = headers.get_all(header::TRANSFER_ENCODING).iter();
    let mut codings = codings.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    codings.any(|coding| {
        let coding = coding.trim_ascii();
        !["", CHUNKED, "identity"]
            .iter()
            .any(|plain| coding.eq_ignore_ascii_case(plain.as_bytes()))
    })
}
