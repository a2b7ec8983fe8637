//! Why the agent answers a request itself, and how.

use breaker_core::ids::BackendName;
use fleet_client::admit::refusal::{Denied, OverQuota, Refusal, Shed};
use http::Response;

use crate::request::{agent_error::AgentError, answer, body::Body};

/// Why the agent answers a request itself.
#[derive(Debug)]
pub(crate) enum Rejection {
    /// It failed before it got to a backend.
    Error(AgentError),
    /// It failed at this backend, admitted under this decision.
    ErrorAt(AgentError, BackendName, breaker_core::Version),
    /// It is over its quota.
    OverQuota(OverQuota),
    /// No backend takes it.
    Refused(Refusal),
    /// No region has room for it.
    Shed(Shed),
}

impl From<Denied> for Rejection {
    fn from(denied: Denied) -> Self {
        match denied {
            Denied::OverQuota(over) => Self::OverQuota(over),
            Denied::Refused(refusal) | Denied::Full(refusal) => Self::Refused(refusal),
            Denied::Shed(shed) => Self::Shed(shed),
            Denied::NoRegion => Self::Error(AgentError::NoRegion),
        }
    }
}

impl From<AgentError> for Rejection {
    fn from(fault: AgentError) -> Self {
        Self::Error(fault)
    }
}

impl Rejection {
    /// The fault, unless it was refused deliberately.
    pub(crate) fn fault(&self) -> Option<AgentError> {
        match self {
            Self::Error(fault) | Self::ErrorAt(fault, ..) => Some(*fault),
            Self::Refused(_) | Self::OverQuota(_) | Self::Shed(_) => None,
        }
    }

    /// The reason as `x-rampmeter` has it.
    pub(crate) fn reason(&self) -> &'static str {
        match self {
            Self::Error(fault) | Self::ErrorAt(fault, ..) => fault.reason(),
            Self::Refused(refusal) => refusal.reason.as_str(),
            Self::OverQuota(_) => "quota",
            Self::Shed(_) => "shed",
        }
    }

    /// The answer.
    pub(crate) fn answer(&self, grpc: bool) -> Response<Body> {
        match self {
            Self::Refused(refusal) => answer::refused(refusal, grpc),
            Self::OverQuota(over) => answer::over_quota(over, grpc),
            Self::Shed(shed) => answer::shed(shed, grpc),
            Self::Error(fault) => answer::fault(*fault, None, grpc),
            Self::ErrorAt(fault, backend, version) => {
                answer::fault(*fault, Some((backend.as_str(), *version)), grpc)
            }
        }
    }
}
