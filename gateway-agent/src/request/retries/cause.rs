//! Classifies the failures of attempts.

use fleet_rules::rules::Mechanism;
use http::StatusCode;

use crate::request::{agent_error::AgentError, body::BoxedResponse};

/// The reason why an attempt to forward a request failed. It determines whether, when and where the
/// request is retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// No connection could be opened, so nothing was sent.
    Unsent(AgentError),
    /// The connection broke before a response arrived.
    Reset,
    /// A drill pretends that no connection to the backend can be opened.
    DrilledDead,
    /// The endpoint rejected the request as overloaded (503).
    Busy,
    /// The backend rejected the request with 429. Retrying at another of its endpoints is
    /// pointless, because they apply the same quota.
    OverQuota,
    /// The attempt failed in another way, such as a response timeout or a 502.
    Failed,
}

impl Cause {
    /// Returns the rule that retries an attempt which failed for this cause.
    pub(super) fn mechanism(self) -> Mechanism {
        match self {
            Self::Unsent(_) | Self::DrilledDead => Mechanism::RetryUnsent,
            Self::Reset => Mechanism::RetryBroken,
            Self::Busy | Self::OverQuota => Mechanism::RetryRejected,
            Self::Failed => Mechanism::RetryFailed,
        }
    }

    pub(super) fn is_refusal(self) -> bool {
        matches!(self, Self::Busy | Self::OverQuota)
    }
}

/// Returns whether the application may still be processing an attempt that ended with `answer`.
/// That includes a 502 or 504, because these come from a proxy in front of the application and not
/// from the application itself.
pub(super) fn may_still_run(answer: &Result<BoxedResponse, AgentError>) -> bool {
    match answer {
        Ok(response) => matches!(
            response.status(),
            StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT
        ),
        Err(error) => matches!(error, AgentError::Timeout | AgentError::Reset),
    }
}
