//! Defines the errors that a command can fail with. Errors are grouped by what the operator should
//! do about them, and the group determines the exit code.

use std::io;

use rampmeter_api::BREAK_GLASS_KEY;
use tonic::{Code, Status};
use tonic_types::StatusExt;

const TIMED_OUT: &str = "no response within --timeout";

/// The reason why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// No control plane could be reached, or none responded in time.
    #[error(
        "cannot reach a control plane at {address}: {reason}\ncheck that it is running, or set \
         another address with --control-plane URL (or RAMPMETER_CONTROL_PLANE)"
    )]
    Unreachable {
        /// The address that was tried.
        address: String,
        /// The reason why the connection or call failed.
        reason: String,
    },
    /// A command that changes something was sent, but no response came in time.
    #[error(
        "no response from {address} within --timeout, so the outcome is unknown\nthe command may \
         still finish: `rampctl events` shows what was done"
    )]
    OutcomeUnknown {
        /// The address of the control plane.
        address: String,
    },
    /// The requested object does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The file or request is invalid, or is not allowed in the current state.
    #[error("rejected: {0}")]
    Refused(String),
    /// The request is allowed only with `--break-glass`.
    #[error("rejected: {message}")]
    NeedsBreakGlass {
        /// The control plane's error message.
        message: String,
        /// The message without its advice.
        problem: String,
    },
    /// The control plane reported an internal error while handling the call.
    #[error("the control plane failed ({code:?}): {message}")]
    Server {
        /// The gRPC status code.
        code: Code,
        /// The control plane's error message.
        message: String,
    },
    /// A check did not pass: a drill or rollout was unsuccessful, `--strict` found a warning, or a
    /// prediction shows that requests would not be served.
    #[error("{0}")]
    NotPassed(String),
    /// rampctl lost contact with the control plane while a drill was running.
    #[error("{why}\nthe drill is still running, and will end by {until} UTC at the latest")]
    LeftAlone {
        /// The time at which the drill ends automatically, in UTC.
        until: String,
        /// The reason why rampctl can no longer follow the drill.
        why: String,
    },
    /// A file could not be read.
    #[error("cannot read {path}: {reason}")]
    File {
        /// The path of the file, as the user gave it.
        path: String,
        /// The reason why the file could not be read.
        reason: String,
    },
    /// The result could not be printed.
    #[error("cannot write output: {0}")]
    Print(#[from] io::Error),
}

impl Failure {
    /// Returns the process exit code, as listed in `--help`. Code 2 is reserved for the argument
    /// parser.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Server { .. } | Self::File { .. } => 1,
            Self::Unreachable { .. } | Self::OutcomeUnknown { .. } | Self::LeftAlone { .. } => 3,
            Self::NotFound(_) => 4,
            Self::Refused(_) | Self::NeedsBreakGlass { .. } => 5,
            Self::NotPassed(_) => 6,
            // The program reading the output closed the pipe early, so exit with the code of a
            // process killed by SIGPIPE.
            Self::Print(_) if self.is_closed_pipe() => 141,
            Self::Print(_) => 1,
        }
    }

    /// Returns whether the command failed because the program reading its output closed the pipe,
    /// as `head` does. rampctl prints no error message in that case.
    pub fn is_closed_pipe(&self) -> bool {
        matches!(self, Self::Print(error) if error.kind() == io::ErrorKind::BrokenPipe)
    }

    /// Returns this failure as that of a command that changes something.
    pub(crate) fn of_change(self) -> Self {
        match self {
            Self::Unreachable { address, reason } if reason == TIMED_OUT => {
                Self::OutcomeUnknown { address }
            }
            other => other,
        }
    }

    /// Converts the error status of a call to the control plane at `address` into a failure.
    pub(crate) fn of(status: &Status, address: &str) -> Self {
        let message = explain(status);
        let info = status.get_details_error_info();
        if let Some(problem) = info.and_then(|mut info| info.metadata.remove(BREAK_GLASS_KEY)) {
            return Self::NeedsBreakGlass { message, problem };
        }
        match status.code() {
            Code::NotFound => Self::NotFound(message),
            Code::InvalidArgument
            | Code::FailedPrecondition
            | Code::Aborted
            | Code::AlreadyExists
            | Code::OutOfRange
            | Code::PermissionDenied
            | Code::Unauthenticated => Self::Refused(message),
            // tonic reports the expiry of rampctl's own deadline as CANCELLED.
            Code::DeadlineExceeded | Code::Cancelled if !is_foreign(status) => Self::Unreachable {
                address: address.to_owned(),
                reason: TIMED_OUT.to_owned(),
            },
            Code::Unavailable if is_foreign(status) => Self::Unreachable {
                address: address.to_owned(),
                reason: message,
            },
            _ if is_foreign(status) => Self::Unreachable {
                address: address.to_owned(),
                reason: format!("the server does not implement Rampmeter's API ({message})"),
            },
            code => Self::Server { code, message },
        }
    }
}

/// Returns whether `status` comes from a broken connection or from a server that is not a control
/// plane.
fn is_foreign(status: &Status) -> bool {
    let mut causes = std::iter::successors(std::error::Error::source(status), |e| e.source());
    let broke = std::error::Error::source(status).is_some();
    let late = causes.any(|cause| cause.is::<tonic::TimeoutExpired>());
    broke && !late || status.code() == Code::Unimplemented
}

/// Formats a gRPC error status for the user: its message, its root cause, and a line for each
/// invalid request field that the message does not already describe.
fn explain(status: &Status) -> String {
    let mut text = status.message().to_owned();
    let source = std::error::Error::source(status);
    if let Some(cause) = source.map(root_cause).filter(|cause| !text.contains(cause)) {
        text = format!("{text}: {cause}");
    }
    let bad_request = status.get_details_bad_request();
    for violation in bad_request.into_iter().flat_map(|bad| bad.field_violations) {
        if !text.contains(&violation.description) {
            text += &format!("\n  {}: {}", violation.field, violation.description);
        }
    }
    text
}

/// Returns the text of the innermost error, such as "Connection refused" instead of "transport
/// error".
pub(crate) fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
