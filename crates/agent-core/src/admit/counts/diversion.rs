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
    /// The sum of the reasons from `BreakerOpen` to `LearnedLimit`, which a documented metric and
    /// `/state` show.
    Decision,
    /// The request was diverted because connections to all of the backend's endpoints keep
    /// breaking.
    Resets,
    /// The request was diverted from a busy standby region to a region with more spare capacity. A
    /// standby is any region except this POP's first choice. It is busy if it is under high load or
    /// at its learned concurrency limit.
    Loaded,
    /// The request was diverted because the breaker of the fleet or the POP is OPEN or HALF_OPEN.
    BreakerOpen,
    /// The request was diverted because the breaker of the fleet or the POP is ramping up.
    Ramp,
    /// The request was diverted because an operator has forced the breaker open.
    Override,
    /// The request was diverted because the throttle did not admit it.
    Throttle,
    /// The request was diverted because the backend is at its learned concurrency limit.
    LearnedLimit,
}

/// The number of diversion reasons.
const REASONS: usize = DiversionReason::ALL.len() + DiversionReason::DECISIONS.len();

impl DiversionReason {
    /// The reasons in `rampmeter_agent_moved_total` and `/state`, in the order of their discriminants.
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

    /// The reasons that `Decision` sums up. Their discriminants follow those of `ALL`.
    const DECISIONS: [Self; 5] = [
        Self::BreakerOpen,
        Self::Ramp,
        Self::Override,
        Self::Throttle,
        Self::LearnedLimit,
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
            Self::BreakerOpen => "breaker_open",
            Self::Ramp => "ramp",
            Self::Override => "override",
            Self::Throttle => "throttle",
            Self::LearnedLimit => "learned_limit",
        }
    }

    /// Returns the diversion reason for a request that this backend's admission check has just
    /// rejected. `may_wait` tells the learned limit from the throttle, which share a rejection reason.
    pub(in crate::admit) fn of_refusal(
        reason: RejectionReason,
        may_wait: bool,
        shared: &SharedState,
    ) -> Self {
        match reason {
            RejectionReason::Local if shared.stance.load().is_shut() => Self::LocalOpen,
            RejectionReason::Local => Self::LocalRamp,
            RejectionReason::Limit | RejectionReason::QueueTimeout => Self::Limit,
            RejectionReason::Open | RejectionReason::HalfOpen => Self::BreakerOpen,
            RejectionReason::Ramp => Self::Ramp,
            RejectionReason::WriteRegion => Self::Unhealthy,
            RejectionReason::Override => Self::Override,
            RejectionReason::Throttle if may_wait => Self::LearnedLimit,
            RejectionReason::Throttle => Self::Throttle,
        }
    }
}

/// The backend that a request was meant for before it was sent to another region, and the reason
/// for the move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MovedFrom {
    pub backend: BackendIndex,
    pub reason: DiversionReason,
}

/// How many requests were diverted from one backend for one reason, split into those sent to
/// another region and those rejected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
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

    /// Returns each reason of [`DiversionReason::ALL`] with its counts.
    pub fn by_reason(mut self) -> impl Iterator<Item = (DiversionReason, Diverted)> {
        for (_, part) in self.by_decision() {
            let sum = &mut self.0[DiversionReason::Decision as usize];
            sum.moved += part.moved;
            sum.refused += part.refused;
        }
        DiversionReason::ALL.into_iter().zip(self.0)
    }

    /// Returns each reason that [`DiversionReason::Decision`] sums up, with its counts.
    pub fn by_decision(self) -> impl Iterator<Item = (DiversionReason, Diverted)> {
        DiversionReason::DECISIONS
            .into_iter()
            .map(move |reason| (reason, self.0[reason as usize]))
    }

    /// Returns every reason with its own counts, so that each request appears once.
    pub(crate) fn by_cause(self) -> impl Iterator<Item = (DiversionReason, Diverted)> {
        DiversionReason::ALL
            .into_iter()
            .zip(self.0)
            .chain(self.by_decision())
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
    pub(in crate::admit) fn count_refused(&self, reason: DiversionReason) {
        self.diversions.of(reason).refused.fetch_add(1, Relaxed);
    }
}
