//! Converts between protobuf messages and domain types. Conversions to protobuf cannot fail.
//! Conversions from protobuf check every range here, so that later code need not check again.

pub mod attempts;
pub mod backend;
mod backpressure;
pub mod decision;
pub mod event;
pub mod explain;
pub mod histogram;
pub mod kinds;
mod latency;
mod replica;
mod rollout;
mod route_evidence;
pub mod steering;
pub mod words;

use std::time::Duration;

use fleet_rules::{Timestamp, ids::NameError};

/// The reason why a protobuf message is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// A required field is not set.
    #[error("{field} must be set")]
    Missing {
        /// The name of the missing field.
        field: &'static str,
    },
    /// A field contains an invalid name.
    #[error(transparent)]
    Name(#[from] NameError),
    /// A value is outside its allowed range.
    #[error("{field} is {value}, but must be {allowed}")]
    Range {
        /// The name of the invalid field.
        field: &'static str,
        /// The value that the field had.
        value: String,
        /// A description of the allowed values.
        allowed: String,
    },
}

impl WireError {
    fn range(field: &'static str, value: impl ToString, allowed: impl Into<String>) -> Self {
        Self::Range {
            field,
            value: value.to_string(),
            allowed: allowed.into(),
        }
    }
}

/// Returns whether a gRPC status code means that the server deliberately rejected a streaming call,
/// so that retrying will not help.
pub fn is_refusal(code: tonic::Code) -> bool {
    use tonic::Code;
    matches!(
        code,
        Code::AlreadyExists
            | Code::InvalidArgument
            | Code::FailedPrecondition
            | Code::NotFound
            | Code::PermissionDenied
            | Code::Unauthenticated
            | Code::Unimplemented
    )
}

/// Converts a duration to its protobuf form.
pub fn duration(value: Duration) -> prost_types::Duration {
    prost_types::Duration {
        seconds: i64::try_from(value.as_secs()).unwrap_or(i64::MAX),
        nanos: value.subsec_nanos() as i32,
    }
}

/// Converts a protobuf duration, checking that it is set, not negative, and at most `max`.
pub fn duration_up_to(
    field: &'static str,
    value: Option<&prost_types::Duration>,
    max: Duration,
) -> Result<Duration, WireError> {
    let value = value.ok_or(WireError::Missing { field })?;
    let parsed = Duration::try_from(*value).ok().filter(|d| *d <= max);
    parsed.ok_or_else(|| WireError::range(field, value, format!("0 s to {} s", max.as_secs_f64())))
}

/// Converts a timestamp to its protobuf form. `value` must come from the clock of the control
/// plane's store, which counts milliseconds from the Unix epoch, because no offset is applied.
pub fn timestamp(value: Timestamp) -> prost_types::Timestamp {
    prost_types::Timestamp {
        seconds: (value.as_millis() / 1000) as i64,
        nanos: (value.as_millis() % 1000) as i32 * 1_000_000,
    }
}

/// Converts a protobuf timestamp. Returns `None` for times before 1970.
pub fn from_timestamp(value: &prost_types::Timestamp) -> Option<Timestamp> {
    let seconds = u64::try_from(value.seconds).ok()?;
    let millis = u64::try_from(value.nanos).ok()? / 1_000_000;
    let millis = seconds.checked_mul(1000)?.checked_add(millis)?;
    Some(Timestamp::from_millis(millis))
}

#[cfg(test)]
mod tests;
