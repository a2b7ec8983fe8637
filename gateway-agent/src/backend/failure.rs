//! Why an endpoint gave no usable response, and what that means for the backend, the client and
//! retries.

use breaker_core::outcome::FailureKind;
use http::{HeaderMap, Response, header};

use crate::{
    backend::{pool::ConnectError, upload::UploadFault},
    limits::{Excess, HeaderLimits},
    request::{agent_error::AgentError, validate::Invalid},
    serve::framing::CHUNKED,
};

/// Why there is no response.
#[derive(Debug)]
pub(crate) enum Failure {
    Connect(ConnectError),
    Upload(UploadFault),
    Reset(hyper::Error),
    Upgraded,
    /// A header longer, or more, than allowed.
    Oversized(Excess),
    /// A transfer coding that was not requested.
    Coded,
    /// `per_try`: the time-out of one attempt expired, not the request's.
    Timeout {
        per_try: bool,
    },
}

impl Failure {
    /// The failure of a connection without a response.
    pub(crate) fn of(error: hyper::Error, limits: HeaderLimits) -> Self {
        match error.is_parse_too_large() {
            true => Self::Oversized(limits.exceeded_unread()),
            false => Self::Reset(error),
        }
    }

    /// Why a response cannot be passed on; `None`: it can.
    pub(crate) fn of_response<B>(response: &Response<B>, limits: HeaderLimits) -> Option<Self> {
        let headers = response.headers();
        if let Some(excess) = limits.exceeded_by(headers) {
            return Some(Self::Oversized(excess));
        }
        let coded = headers.contains_key(header::TRANSFER_ENCODING) && is_coded(headers);
        coded.then_some(Self::Coded)
    }

    /// Whether the backend answered and the answer cannot be passed on.
    pub(crate) fn is_unfit_answer(&self) -> bool {
        matches!(self, Self::Oversized(_) | Self::Coded)
    }

    /// The failure to count for the backend, if any.
    pub(crate) fn held_against_backend(&self) -> Option<FailureKind> {
        match self {
            Self::Connect(ConnectError::Limit)
            | Self::Upload(_)
            | Self::Oversized(_)
            | Self::Coded => None,
            Self::Connect(_) => Some(FailureKind::Connect),
            Self::Reset(_) | Self::Upgraded => Some(FailureKind::Reset),
            Self::Timeout { .. } => Some(FailureKind::Timeout),
        }
    }

    /// Whether the endpoint did not process the request: it refused the stream (RFC 9113 §8.7),
    /// or its GOAWAY excludes it (§6.8).
    pub(crate) fn left_undone(&self) -> bool {
        self.remote_http2_error().is_some_and(|error| {
            error.is_go_away() || error.reason() == Some(h2::Reason::REFUSED_STREAM)
        })
    }

    /// Whether the endpoint sent a GOAWAY that excludes the request.
    pub(crate) fn is_go_away(&self) -> bool {
        self.remote_http2_error().is_some_and(h2::Error::is_go_away)
    }

    /// The RST_STREAM or GOAWAY that the endpoint sent.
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
            Self::Reset(_) | Self::Upload(UploadFault::Superseded | UploadFault::Over) => {
                AgentError::Reset
            }
            Self::Oversized(excess) => AgentError::Oversized(*excess),
            Self::Coded => AgentError::Coded,
            Self::Upgraded => AgentError::Upgraded,
            Self::Timeout { .. } => AgentError::Timeout,
        }
    }

    /// Whether to retry a request that may be sent twice. Not after a time-out of the whole
    /// request, as retries make a slow backend slower.
    pub(crate) fn is_worth_it(&self) -> bool {
        match self {
            Self::Connect(ConnectError::Limit)
            | Self::Upload(_)
            | Self::Upgraded
            | Self::Oversized(_)
            | Self::Coded => false,
            Self::Connect(_) | Self::Reset(_) => true,
            Self::Timeout { per_try } => *per_try,
        }
    }
}

/// Whether a response has a transfer coding besides chunked. Its client would get coded bytes
/// without the `Transfer-Encoding` that explains them.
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
