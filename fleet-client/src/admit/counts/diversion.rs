//! Counts diversions. A request is diverted if this agent sends it to another region than the
//! intended one, or rejects it. The intended region comes from the failover plan or, without a
//! plan, from the POP's region order.
//!
//! Each diversion is counted for the intended backend. Requests that are not diverted never touch
//! these counters.

use std::sync::{
    OnceLock,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use crate::admit::{
    backend::{Backend, BackendIndex, Shard, SharedState},
    permit::Permit,
    rejection::RejectionReason,
};

/// Why a request was diverted from its intended backend, that is, sent to another region or
/// rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum DiversionReason {
    /// The request was diverted because the backend keeps rejecting requests with a Retry-After
    /// header.
    RetryAfter,
    /// The request was diverted because this agent finds the backend much slower than normal.
    Slow,
    /// The request was diverted because all of the backend's endpoints fail their health checks.
    Unhealthy,
    /// The request was diverted because its URL fails at this backend, while other URLs succeed.
    FailingUrl,
    /// The request was diverted because this agent's own breaker for the backend is OPEN or
    /// HALF_OPEN.
    LocalOpen,
    /// The request was diverted because this agent's own breaker has just closed, and admits only
    /// part of the traffic so far.
    LocalRamp,
    /// The request was diverted because no concurrency slot, queue space or connection was
    /// available for the backend.
    Limit,
    /// The backend rejected this request, which was then retried in another region.
    AfterRefusal,
    /// The request failed at this backend, and was then retried in another region.
    AfterFailure,
    /// The request was diverted because the control plane restricts this backend, although the
    /// failover plan still sends the request there. This happens in two cases:
    ///
    /// * The restriction is a throttle, or a breaker for a single point of presence (POP).
    /// * The restriction is of any other kind, and the updated plan is late or awaiting approval.
    Decision,
    /// The request was diverted because connections to all of the backend's endpoints keep
    /// breaking.
    Resets,
    /// The request was diverted from a busy standby region to a region with more spare capacity. A
    /// standby is any region except this POP's first choice. It is busy if it is under high load or
    /// at its learned concurrency limit.
    Loaded,
}

/// The number of diversion reasons.
const REASONS: usize = DiversionReason::ALL.len();

impl DiversionReason {
    /// All reasons, in the order of their discriminants.
    pub const ALL: [Self; 12] = [
        Self::RetryAfter,
        Self::Slow,
        Self::Unhealthy,
        Self::FailingUrl,
        Self::LocalOpen,
        Self::LocalRamp,
        Self::Limit,
        Self::AfterRefusal,
        Self::AfterFailure,
        Self::Decision,
        Self::Resets,
        Self::Loaded,
    ];

    /// Returns the reason's name as used in `/state`, metrics and the access log.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::RetryAfter => "retry_after",
            Self::Slow => "slow",
            Self::Unhealthy => "unhealthy",
            Self::FailingUrl => "failing_url",
            Self::LocalOpen => "local_open",
            Self::LocalRamp => "local_ramp",
            Self::Limit => "limit",
            Self::AfterRefusal => "after_refusal",
            Self::AfterFailure => "after_failure",
            Self::Decision => "decision",
            Self::Resets => "resets",
            Self::Loaded => "loaded",
        }
    }

    /// Returns the diversion reason for a request that this backend's admission check has just
    /// rejected.
    pub(in crate::admit) fn of_refusal(reason: RejectionReason, shared: &SharedState) -> Self {
        match reason {
            RejectionReason::Local if shared.stance.load().is_shut() => Self::LocalOpen,
            RejectionReason::Local => Self::LocalRamp,
            RejectionReason::Limit | RejectionReason::QueueTimeout => Self::Limit,
            RejectionReason::Open
            | RejectionReason::HalfOpen
            | RejectionReason::Ramp
            | RejectionReason::Override
            | RejectionReason::Throttle => Self::Decision,
        }
    }
}

/// The backend that a request was meant for before it was sent to another region, and the reason
/// for the move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct MovedFrom {
    pub backend: BackendIndex,
    pub reason: DiversionReason,
}

/// How many requests were diverted from one backend for one reason, split into those sent to
/// another region and those rejected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Diverted {
    /// The number of requests that were sent to another region.
    pub moved: u64,
    /// The number of requests that were rejected because no other region took them.
    pub refused: u64,
}

/// How many requests were diverted from one backend (sent to another region or rejected), by reason
/// and summed over all cores.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiversionCounts([Diverted; REASONS]);

impl DiversionCounts {
    /// Returns how many requests have been diverted from `backend` (sent to another region or
    /// rejected) since the agent started.
    pub fn of(backend: &Backend) -> Self {
        let mut sum = Self::default();
        let cores = backend.shards.iter();
        for counters in cores.filter_map(|shard| shard.diversions.0.get()) {
            for (sum, counter) in sum.0.iter_mut().zip(counters.iter()) {
                sum.moved += counter.moved.load(Relaxed);
                sum.refused += counter.refused.load(Relaxed);
            }
        }
        sum
    }

    /// Returns whether all counts are zero.
    pub fn is_zero(&self) -> bool {
        *self == Self::default()
    }

    /// Returns how many requests were diverted, per reason, after the counts in `earlier` were
    /// read.
    pub(crate) fn since(mut self, earlier: &Self) -> Self {
        for (now, before) in self.0.iter_mut().zip(earlier.0) {
            now.moved = now.moved.saturating_sub(before.moved);
            now.refused = now.refused.saturating_sub(before.refused);
        }
        self
    }

    /// Returns each diversion reason with its counts.
    pub fn by_reason(self) -> impl Iterator<Item = (DiversionReason, Diverted)> {
        DiversionReason::ALL.into_iter().zip(self.0)
    }
}

/// One core's counters of the requests that were diverted from one backend. The counters are
/// allocated on first use, because most backends never have a request diverted.
#[derive(Debug, Default)]
pub(crate) struct DiversionCounters(OnceLock<Box<[Counter; REASONS]>>);

#[derive(Debug, Default)]
struct Counter {
    moved: AtomicU64,
    refused: AtomicU64,
}

impl DiversionCounters {
    fn of(&self, reason: DiversionReason) -> &Counter {
        &self.0.get_or_init(Box::default)[reason as usize]
    }
}

impl Shard {
    /// Counts a request that was meant for this backend but was sent to another region. `permit` is
    /// the request's permit for that other region, and is updated to record the move and its
    /// `reason`.
    #[cold]
    pub fn count_moved(&self, reason: DiversionReason, permit: &mut Permit) {
        self.diversions.of(reason).moved.fetch_add(1, Relaxed);
        let backend = self.shared.index;
        permit.moved_from = Some(MovedFrom { backend, reason });
    }

    /// Counts a request that was not admitted to this backend and that no other region took.
    #[cold]
    pub(in crate::admit) fn count_refused(&self, reason: RejectionReason) {
        let reason = DiversionReason::of_refusal(reason, &self.shared);
        self.diversions.of(reason).refused.fetch_add(1, Relaxed);
    }
}
