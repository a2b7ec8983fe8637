//! The error returned for a call that the layer rejects without sending it.

use std::{error::Error, fmt, time::Duration};

use agent_core::admit::rejection::{Denied, RejectionReason};
use tonic::Status;

/// The retry delay suggested to the application when a service has no backend in any of this POP's
/// regions. The delay is long because only a change to the fleet file can fix the problem.
const WITHOUT_REGION: Duration = Duration::from_secs(10);

/// The error for a call that the layer rejected without sending it. tonic clients report it as
/// `UNAVAILABLE`, or as `RESOURCE_EXHAUSTED` if a quota was exceeded.
#[derive(Debug)]
#[non_exhaustive]
pub struct Refusal {
    /// The reason why the call was rejected.
    pub reason: Reason,
    /// The time to wait before retrying. It is at least one second, and varies between calls.
    pub retry_after: Duration,
    /// The gRPC status for this rejection. The status is exposed through `Error::source`, because
    /// tonic searches an error's sources for a status.
    status: Status,
}

/// The reason why the layer rejected a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reason {
    /// The fleet's breaker or this process's local breaker is open, and no other region has spare
    /// capacity.
    Open,
    /// The backend is recovering, and admits only a share of calls.
    Ramp,
    /// The backend is overloaded, and admits only a share of calls.
    Throttle,
    /// The failover plan has no capacity for the call in any region.
    Shed,
    /// The service's quota is exceeded.
    Quota,
    /// The limit on concurrent calls to the backend is reached.
    Limit,
    /// An operator has forced the breaker open.
    Override,
    /// The service has no backend in any of this POP's regions.
    NoRegion,
    /// A drill, which injects faults to test failover, made the call fail deliberately.
    Drill,
}

impl Refusal {
    /// Searches `error` and its chain of sources for a `Refusal`, and returns the first one found.
    /// Use this to tell a call that the layer rejected from other errors.
    pub fn find<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a Self> {
        causes(error).find_map(|cause| cause.downcast_ref())
    }

    pub(crate) fn new(reason: Reason, retry_after: Duration, why: String) -> Self {
        let status = match reason {
            Reason::Quota => Status::resource_exhausted(why),
            _ => Status::unavailable(why),
        };
        Self {
            reason,
            retry_after,
            status,
        }
    }

    pub(crate) fn of(denied: Denied, service: &str) -> Self {
        match denied {
            Denied::Refused(refusal) | Denied::Full(refusal) => {
                let reason = match refusal.reason {
                    RejectionReason::Open
                    | RejectionReason::HalfOpen
                    | RejectionReason::Local
                    | RejectionReason::WriteRegion => Reason::Open,
                    RejectionReason::Ramp => Reason::Ramp,
                    RejectionReason::Throttle => Reason::Throttle,
                    RejectionReason::Limit | RejectionReason::QueueTimeout => Reason::Limit,
                    RejectionReason::Override => Reason::Override,
                };
                let why = format!(
                    "{} is not admitting calls (reason: {})",
                    refusal.backend,
                    refusal.reason.as_str()
                );
                Self::new(reason, refusal.retry_after, why)
            }
            Denied::Shed(shed) => Self::new(
                Reason::Shed,
                shed.retry_after,
                format!("no region of {service} has spare capacity"),
            ),
            Denied::OverQuota(over) => Self::new(
                Reason::Quota,
                over.retry_after,
                format!("the quota of {service} is exceeded"),
            ),
            Denied::NoRegion => Self::new(
                Reason::NoRegion,
                WITHOUT_REGION,
                format!("{service} has no backend in any of the regions that this POP uses"),
            ),
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}; retry after {:.1?}",
            self.status.message(),
            self.retry_after
        )
    }
}

impl Error for Refusal {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&self.status)
    }
}

/// Iterates over an error and its chain of sources.
pub(crate) fn causes<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}
