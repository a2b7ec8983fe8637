//! Why the agent answers instead of a backend, and what clients get to see of it.

use std::fmt;

use breaker_core::FailureKind;
use http::{HeaderName, StatusCode};

use crate::{
    limits::{Excess, LimitedPart},
    request::validate::Invalid,
};

/// Marks the agent's own answers, with their reason.
pub(crate) const OURS: HeaderName = HeaderName::from_static("x-rampmeter");
pub(crate) const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
pub(crate) const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// Why the agent answers instead of a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AgentError {
    /// See [`Invalid`].
    Invalid(Invalid),
    /// It passed this agent before.
    Loop,
    /// No route matches.
    NoRoute,
    /// There are no routes yet.
    Unconfigured,
    /// The POP's region order has none of the service's regions.
    NoRegion,
    /// `access` does not admit its client.
    Forbidden,
    /// `access` wants other credentials; with the reason.
    Unauthenticated(&'static str),
    /// The authenticating service, or the keys of tokens, cannot be had.
    AuthUnavailable,
    /// A file with the value of a header field has never been read.
    UnreadableFile,
    /// Discovery finds no endpoint of its backend, and no other region takes it.
    NoEndpoints,
    /// The body is longer than the route allows.
    BodyTooLarge,
    /// The client stopped sending its body.
    BodyStalled,
    /// Every connection to the endpoint is busy.
    Limit,
    /// This agent's limit of concurrent requests is reached.
    Full,
    /// The agent stops while the request still waits to be sent.
    ShuttingDown,
    /// No connection to the endpoint.
    Connect,
    /// No connection to the endpoint in time.
    ConnectTimeout,
    /// The endpoint closed the connection or sent an invalid response.
    Reset,
    /// The endpoint switched protocols unasked.
    Upgraded,
    /// The endpoint's header is longer, or more, than allowed.
    Oversized(Excess),
    /// The endpoint's body has a transfer coding that was not requested.
    Coded,
    /// One of our time-outs ran out.
    Timeout,
    /// A drill made it fail like this.
    Drill(FailureKind),
    /// The client asked for a cached answer only, and there is none.
    OnlyIfCached,
    /// A bug of ours.
    Internal,
}

/// The cause, with sizes where they matter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Detail {
    pub(crate) text: &'static str,
    pub(super) excess: Option<Excess>,
}

impl fmt::Display for Detail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text)?;
        match &self.excess {
            Some(excess) => write!(f, ": {excess}"),
            None => Ok(()),
        }
    }
}

/// How a fault is presented to clients.
pub(super) struct Face {
    pub(super) status: StatusCode,
    pub(super) grpc: u8,
    pub(super) reason: &'static str,
    pub(super) detail: Detail,
    /// Close the connection: the rest of the request cannot be read safely, or is not wanted.
    pub(super) close: bool,
}

pub(super) const fn face(
    status: StatusCode,
    grpc: u8,
    reason: &'static str,
    detail: &'static str,
) -> Face {
    Face {
        status,
        grpc,
        reason,
        detail: Detail {
            text: detail,
            excess: None,
        },
        close: false,
    }
}

/// Adds the size and the limit.
pub(super) const fn sized(excess: Excess, face: Face) -> Face {
    Face {
        detail: Detail {
            excess: Some(excess),
            ..face.detail
        },
        ..face
    }
}

pub(super) const fn closing(face: Face) -> Face {
    Face {
        close: true,
        ..face
    }
}

/// gRPC's codes.
pub(super) mod code {
    pub(in crate::request) const DEADLINE_EXCEEDED: u8 = 4;
    pub(in crate::request) const PERMISSION_DENIED: u8 = 7;
    pub(in crate::request) const RESOURCE_EXHAUSTED: u8 = 8;
    pub(in crate::request) const UNIMPLEMENTED: u8 = 12;
    pub(in crate::request) const INTERNAL: u8 = 13;
    pub(in crate::request) const UNAVAILABLE: u8 = 14;
    pub(in crate::request) const UNAUTHENTICATED: u8 = 16;
}

impl AgentError {
    /// The reason, as in `x-rampmeter`.
    pub(crate) const fn reason(self) -> &'static str {
        self.face().reason
    }

    /// The cause, for reasons that have several.
    pub(crate) const fn cause(self) -> Option<Detail> {
        match self {
            Self::Invalid(_) | Self::Oversized(_) | Self::Unauthenticated(_) => {
                Some(self.face().detail)
            }
            _ => None,
        }
    }

    pub(super) const fn face(self) -> Face {
        use StatusCode as S;
        use code::*;
        match self {
            Self::Invalid(Invalid::Ambiguous(why)) => {
                closing(face(S::BAD_REQUEST, INTERNAL, "bad_request", why))
            }
            Self::Invalid(Invalid::TooLarge(excess)) => {
                let fields = S::REQUEST_HEADER_FIELDS_TOO_LARGE;
                let (status, grpc, reason, detail) = match excess.part {
                    LimitedPart::Target => (
                        S::URI_TOO_LONG,
                        INTERNAL,
                        "target_too_long",
                        "the request target is longer than limits.max_target_bytes of the host file",
                    ),
                    LimitedPart::Field => (
                        fields,
                        RESOURCE_EXHAUSTED,
                        "fields_too_large",
                        "a field is longer than limits.max_field_bytes of the host file",
                    ),
                    LimitedPart::Header | LimitedPart::HeaderOrFields(_) => (
                        fields,
                        RESOURCE_EXHAUSTED,
                        "fields_too_large",
                        "all fields are longer than limits.max_header_bytes of the host file",
                    ),
                    LimitedPart::Fields => (
                        fields,
                        RESOURCE_EXHAUSTED,
                        "fields_too_large",
                        "there are more fields than limits.max_headers of the host file",
                    ),
                };
                closing(sized(excess, face(status, grpc, reason, detail)))
            }
            Self::Invalid(Invalid::Connect) => closing(face(
                S::METHOD_NOT_ALLOWED,
                UNIMPLEMENTED,
                "connect_method",
                "CONNECT is not served here",
            )),
            Self::Loop => face(
                S::LOOP_DETECTED,
                INTERNAL,
                "loop",
                "the request has been through this gateway before: a backend leads back to it",
            ),
            Self::NoRoute => face(
                S::NOT_FOUND,
                UNIMPLEMENTED,
                "no_route",
                "no route matches this host, path, method and header",
            ),
            Self::Unconfigured => face(
                S::SERVICE_UNAVAILABLE,
                UNAVAILABLE,
                "unconfigured",
                "the gateway has no configuration yet",
            ),
            Self::NoRegion => face(
                S::SERVICE_UNAVAILABLE,
                UNAVAILABLE,
                "no_region",
                "none of the service's regions is in the region order of this POP",
            ),
            Self::Forbidden => face(
                S::FORBIDDEN,
                PERMISSION_DENIED,
                "forbidden",
                "this client may not use the route",
            ),
            Self::Unauthenticated(why) => {
                face(S::UNAUTHORIZED, UNAUTHENTICATED, "unauthenticated", why)
            }
            Self::AuthUnavailable => face(
                S::SERVICE_UNAVAILABLE,
                UNAVAILABLE,
                "auth_unavailable",
                "the gateway cannot check credentials now",
            ),
            Self::UnreadableFile => face(
                S::SERVICE_UNAVAILABLE,
                UNAVAILABLE,
                "unreadable_file",
                "the gateway cannot read a file that the route needs",
            ),
            Self::NoEndpoints => face(
                S::SERVICE_UNAVAILABLE,
                UNAVAILABLE,
                "no_endpoints",
                "the backend has no ready endpoint, and no other region has room",
            ),
            Self::BodyTooLarge => closing(face(
                S::PAYLOAD_TOO_LARGE,
                RESOURCE_EXHAUSTED,
                "body_too_large",
                "the request body is longer than the route allows",
            )),
            Self::BodyStalled => closing(face(
                S::REQUEST_TIMEOUT,
                DEADLINE_EXCEEDED,
                "body_stalled",
                "the rest of the request body did not come in time",
            )),
            Self::Limit => face(
                S::SERVICE_UNAVAILABLE,
                UNAVAILABLE,
                "limit",
                "every connection to the backend is in use",
            ),
            Self::Full => face(
                S::SERVICE_UNAVAILABLE,
                UNAVAILABLE,
                "full",
                "the gateway has as many requests as it may hold",
            ),
            Self::ShuttingDown => face(
                S::SERVICE_UNAVAILABLE,
                UNAVAILABLE,
                "shutting_down",
                "the gateway stopped while the request waited to be sent",
            ),
            Self::Connect => face(
                S::BAD_GATEWAY,
                UNAVAILABLE,
                "connect",
                "no connection to the backend",
            ),
            Self::ConnectTimeout => face(
                S::GATEWAY_TIMEOUT,
                DEADLINE_EXCEEDED,
                "connect_timeout",
                "no connection to the backend in time",
            ),
            Self::Reset => face(
                S::BAD_GATEWAY,
                UNAVAILABLE,
                "reset",
                "the backend broke off before it answered",
            ),
            Self::Upgraded => face(
                S::BAD_GATEWAY,
                UNAVAILABLE,
                "upgraded",
                "the backend switched protocols unasked",
            ),
            Self::Oversized(excess) => {
                let detail = match excess.part {
                    LimitedPart::Field => {
                        "a field of the response is longer than upstream.max_field_bytes of the host file"
                    }
                    LimitedPart::Fields => {
                        "the response has more fields than upstream.max_headers of the host file"
                    }
                    LimitedPart::HeaderOrFields(_) => {
                        "the response's header is longer than upstream.max_header_bytes of the host file, or has more fields than upstream.max_headers"
                    }
                    LimitedPart::Header | LimitedPart::Target => {
                        "all fields of the response are longer than upstream.max_header_bytes of the host file"
                    }
                };
                let reason = "response_header_too_large";
                let face = face(S::BAD_GATEWAY, RESOURCE_EXHAUSTED, reason, detail);
                sized(excess, face)
            }
            Self::Coded => face(
                S::BAD_GATEWAY,
                INTERNAL,
                "transfer_coding",
                "the response has a transfer coding other than chunked, which nobody asked for",
            ),
            Self::Timeout => face(
                S::GATEWAY_TIMEOUT,
                DEADLINE_EXCEEDED,
                "timeout",
                "the backend did not answer in time",
            ),
            Self::Drill(kind) => {
                let (status, grpc) = match kind {
                    FailureKind::Connect | FailureKind::Reset => (S::BAD_GATEWAY, UNAVAILABLE),
                    FailureKind::Timeout => (S::GATEWAY_TIMEOUT, DEADLINE_EXCEEDED),
                    FailureKind::Http5xx | FailureKind::Grpc => {
                        (S::SERVICE_UNAVAILABLE, UNAVAILABLE)
                    }
                };
                face(
                    status,
                    grpc,
                    "drill",
                    "a drill rehearses a failure of the backend",
                )
            }
            Self::OnlyIfCached => face(
                S::GATEWAY_TIMEOUT,
                UNAVAILABLE,
                "only_if_cached",
                "nothing fresh is kept, and the request wants no backend asked",
            ),
            Self::Internal => face(
                S::INTERNAL_SERVER_ERROR,
                INTERNAL,
                "internal",
                "the gateway failed",
            ),
        }
    }
}
