//! The error of a call that was not sent.

use std::{error::Error, fmt, time::Duration};

use fleet_client::admit::refusal::{Denied, RefusalReason};
use tonic::Status;

/// When to come back to a service that this POP has no region for: after a change of the fleet file.
const WITHOUT_REGION: Duration = Duration::from_secs(10);

/// A call that the layer did not send. tonic's clients report it as `UNAVAILABLE`, or as `RESOURCE_EXHAUSTED` if it is
/// over a quota.
#[derive(Debug)]
#[non_exhaustive]
pub struct Refusal {
    /// Why.
    pub reason: Reason,
    /// When to try again: a second at least, and different for each call.
    pub retry_after: Duration,
    /// tonic looks for it among an error's sources.
    status: Status,
}

/// Why a call was not sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reason {
    /// A breaker is open, the fleet's or this process's, and no other region has room.
    Open,
    /// The backend is recovering, and takes only a share.
    Ramp,
    /// The backend is overloaded, and takes only a share.
    Throttle,
    /// No region has room by the plan.
    Shed,
    /// The service's quota is used up.
    Quota,
    /// Too many calls are in flight.
    Limit,
    /// An operator has forced the breaker open.
    Override,
    /// The service is in none of this POP's regions.
    NoRegion,
    /// A drill has failed it.
    Drill,
}

impl Refusal {
    /// The refusal that an error is, or was caused by.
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
                    RefusalReason::Open | RefusalReason::HalfOpen | RefusalReason::Local => {
                        Reason::Open
                    }
                    RefusalReason::Ramp => Reason::Ramp,
                    RefusalReason::Throttle => Reason::Throttle,
                    RefusalReason::Limit | RefusalReason::QueueTimeout => Reason::Limit,
                    RefusalReason::Override => Reason::Override,
                };
                let why = format!(
                    "{} admits no call now: {}",
                    refusal.backend,
                    refusal.reason.as_str()
                );
                Self::new(reason, refusal.retry_after, why)
            }
            Denied::Shed(shed) => Self::new(
                Reason::Shed,
                shed.retry_after,
                format!("no region of {service} has room"),
            ),
            Denied::OverQuota(over) => Self::new(
                Reason::Quota,
                over.retry_after,
                format!("the quota of {service} is used up"),
            ),
            Denied::NoRegion => Self::new(
                Reason::NoRegion,
                WITHOUT_REGION,
                format!("{service} is in no region of this POP"),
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

/// An error, and then its sources.
pub(crate) fn causes<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}
