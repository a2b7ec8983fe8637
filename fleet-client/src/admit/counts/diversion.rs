//! Diversions: requests that this agent moves to another region, or refuses, though the plan (or,
//! without one, the POP's order) has a region for them. They are counted for the backend that did
//! not get them. Other requests touch nothing in here.

use std::sync::{
    OnceLock,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use crate::admit::{
    backend::{Backend, BackendIndex, Shard, SharedState},
    permit::Permit,
    refusal::RefusalReason,
};

/// Why a request was diverted from a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum DiversionReason {
    /// The backend refuses request after request, with a Retry-After.
    RetryAfter,
    /// It is much slower than usual at this agent.
    Slow,
    /// Health checks find every endpoint unhealthy.
    Unhealthy,
    /// The request's URL fails there, and others do not.
    FailingUrl,
    /// The local breaker is OPEN or HALF_OPEN.
    LocalOpen,
    /// The local breaker ramps.
    LocalRamp,
    /// No slot, place in the queue or connection is free.
    Limit,
    /// The backend refused this request, which was then retried elsewhere.
    AfterRefusal,
    /// This request failed there, and was then retried elsewhere.
    AfterFailure,
    /// A decision of the control plane that the plan does not include: the POP's breaker, the
    /// throttle, or any other while the plan is late or waits for approval.
    Decision,
    /// Connections to all of its endpoints keep breaking.
    Resets,
    /// It is a standby that is loaded or at its learned limit, and another has more room.
    Loaded,
}

/// How many reasons there are.
const REASONS: usize = DiversionReason::ALL.len();

impl DiversionReason {
    /// In the order of their numbers.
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

    /// The reason in `/state`, metrics and the access log.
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

    /// The reason for a request that this backend's gate has just refused.
    pub(in crate::admit) fn of_refusal(reason: RefusalReason, shared: &SharedState) -> Self {
        match reason {
            RefusalReason::Local if shared.stance.load().is_shut() => Self::LocalOpen,
            RefusalReason::Local => Self::LocalRamp,
            RefusalReason::Limit | RefusalReason::QueueTimeout => Self::Limit,
            RefusalReason::Open
            | RefusalReason::HalfOpen
            | RefusalReason::Ramp
            | RefusalReason::Override
            | RefusalReason::Throttle => Self::Decision,
        }
    }
}

/// The backend that a request was moved away from, and why.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct MovedFrom {
    pub backend: BackendIndex,
    pub reason: DiversionReason,
}

/// Diverted requests of one backend and reason.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Diverted {
    /// Another region got them.
    pub moved: u64,
    /// No region did.
    pub refused: u64,
}

/// A reading of one backend's diversions over all cores.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiversionCounts([Diverted; REASONS]);

impl DiversionCounts {
    /// The counts since the start.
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

    /// Nothing was counted.
    pub fn is_zero(&self) -> bool {
        *self == Self::default()
    }

    /// The counts since an `earlier` reading.
    pub(crate) fn since(mut self, earlier: &Self) -> Self {
        for (now, before) in self.0.iter_mut().zip(earlier.0) {
            now.moved = now.moved.saturating_sub(before.moved);
            now.refused = now.refused.saturating_sub(before.refused);
        }
        self
    }

    /// Every reason with its counts.
    pub fn by_reason(self) -> impl Iterator<Item = (DiversionReason, Diverted)> {
        DiversionReason::ALL.into_iter().zip(self.0)
    }
}

/// One core's counters for one backend. Made with the first diversion, as most backends have none.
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
    /// Counts a request that got `permit` from another backend than this one, and notes that in
    /// the permit.
    #[cold]
    pub fn count_moved(&self, reason: DiversionReason, permit: &mut Permit) {
        self.diversions.of(reason).moved.fetch_add(1, Relaxed);
        let backend = self.shared.index;
        permit.moved_from = Some(MovedFrom { backend, reason });
    }

    /// Counts a request that this backend's gate refused and no other region took.
    #[cold]
    pub(in crate::admit) fn count_refused(&self, reason: RefusalReason) {
        let reason = DiversionReason::of_refusal(reason, &self.shared);
        self.diversions.of(reason).refused.fetch_add(1, Relaxed);
    }
}
