//! Defines `Rejection`, which covers every reason why the agent returns its own error instead of a
//! backend's response, and converts it into that response.

use agent_core::admit::rejection::{Denied, OverQuota, Rejected, Shed};
use fleet_config::RejectionStatus;
use fleet_rules::{ids::BackendName, rollout::Effect};
use http::Response;

use crate::request::{agent_error::AgentError, answer, body::Body};

/// The reason why the agent returns its own error response to a request.
#[derive(Debug)]
pub(crate) enum Rejection {
    /// The request failed before it reached a backend.
    Error(AgentError),
    /// The request failed at the given backend. The version identifies the control plane decision
    /// that was active when the request was admitted.
    ErrorAt(AgentError, BackendName, fleet_rules::Version),
    /// The request exceeds its quota.
    OverQuota(OverQuota),
    /// No backend admitted the request.
    Refused(Rejected),
    /// The request was rejected to shed load, because no region has spare capacity for it.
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
    /// Returns the error that made the request fail, or `None` if the agent rejected the request
    /// deliberately, for example to enforce a quota or to shed load.
    pub(crate) fn fault(&self) -> Option<AgentError> {
        match self {
            Self::Error(fault) | Self::ErrorAt(fault, ..) => Some(*fault),
            Self::Refused(_) | Self::OverQuota(_) | Self::Shed(_) => None,
        }
    }

    /// Returns the setting in the fleet file that rejected the request, if there is one.
    pub(crate) fn effect(&self) -> Option<Effect> {
        if matches!(self, Self::OverQuota(_)) {
            return Some(Effect::Quota);
        }
        match self.fault()? {
            AgentError::Forbidden | AgentError::Unauthenticated(_) => Some(Effect::Deny),
            AgentError::BodyTooLarge => Some(Effect::TooLarge),
            AgentError::Timeout => Some(Effect::Timeout),
            _ => None,
        }
    }

    /// Returns the reason code for the `x-rampmeter` header.
    pub(crate) fn reason(&self) -> &'static str {
        match self {
            Self::Error(fault) | Self::ErrorAt(fault, ..) => fault.reason(),
            Self::Refused(refusal) => refusal.reason.as_str(),
            Self::OverQuota(_) => "quota",
            Self::Shed(_) => "shed",
        }
    }

    /// Builds the error response for the client.
    pub(crate) fn answer(&self, status: RejectionStatus, grpc: bool) -> Response<Body> {
        match self {
            Self::Refused(refusal) => answer::refused(refusal, status, grpc),
            Self::OverQuota(over) => answer::over_quota(over, grpc),
            Self::Shed(shed) => answer::shed(shed, status, grpc),
            Self::Error(fault) => answer::fault(*fault, None, status, grpc),
            Self::ErrorAt(fault, backend, version) => {
                answer::fault(*fault, Some((backend.as_str(), *version)), status, grpc)
            }
        }
    }
}
