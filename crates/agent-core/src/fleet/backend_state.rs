//! The background task's state for one backend: its counters, local breaker, trial leases and
//! unreported counts. The backend's admission rule is computed from this state.

mod counts;
mod ejections;
mod leases;
mod refresh;
mod reports;
mod samples;
mod slowness;

use std::{
    collections::VecDeque,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use fleet_config::model::Service;
use fleet_rules::{
    ByPriority, Timestamp, breaker::StateName, queue::QueueState, traffic::Unreported,
};
use parking_lot::Mutex;
use rampmeter_api::convert::decision::Decision;

use self::{counts::total, slowness::MovedReads};
use crate::{
    addresses::judge::Judge,
    admit::{
        backend::Backend,
        counts::{
            diversion::DiversionReason,
            recorder::{Counters, Reading},
        },
        lease::Lease,
        outliers::{counts::OutlierTracker, served::Served},
        rule::{AdmissionRule, Rule},
    },
    fleet::{
        apply::ReceivedDecision,
        baselines::BackendBaselines,
        limit::{self, LocalLimit},
        local::{Identity, Local},
        queue::LocalQueue,
        report::Pending,
    },
};

/// The inputs for recomputing a backend's admission rule.
#[derive(Debug)]
pub struct Context<'a> {
    /// This agent's name and POP.
    pub identity: &'a Identity,
    /// The control plane's decision for the backend, if any.
    pub held: Option<&'a ReceivedDecision<Decision>>,
    /// How long a decision stays valid after the control plane last confirmed it.
    pub valid_for: Duration,
    /// Whether no other region of the service can take this backend's requests.
    pub alone: bool,
    /// The current time.
    pub now: Timestamp,
}

/// A change of the breaker state that applies at this agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Change {
    /// Time of the change, in Unix milliseconds.
    pub unix_ms: u64,
    /// The state before the change.
    pub from: StateName,
    /// The state after the change.
    pub to: StateName,
    /// Whether the state change came from a breaker that the control plane runs (fleet-wide or for
    /// this POP), rather than from the agent's local breaker.
    pub by_fleet: bool,
}

/// The background task's state for one backend of the active configuration.
#[derive(Debug)]
pub struct BackendState {
    /// The part of the backend's state that is shared with requests.
    pub backend: Arc<Backend>,
    /// This agent's local breaker for the backend.
    pub local: Local,
    /// The backend's request counts that have not been reported to the control plane yet.
    pub pending: Pending,
    /// Statistics on the URLs, clients and endpoints whose requests are failing, so that one
    /// offender does not open the breaker for all traffic.
    pub blame: OutlierTracker,
    /// The latest served requests of the whole service. Only the background task takes the lock.
    pub(super) served: Arc<Mutex<Served>>,
    pub(super) kinds: super::kinds::Kinds,
    /// The statistics by endpoint and route that have not been reported yet.
    pub(crate) unreported: Unreported,
    buffers: samples::Buffers,
    /// The evidence by which this agent ejects endpoints by itself.
    judge: Judge,
    /// The leases that the control plane has granted. Each permits one trial request, which tests
    /// whether the backend has recovered.
    pub leases: Vec<Arc<Lease>>,
    /// The breaker state that currently applies to this agent's requests.
    pub state: StateName,
    /// The most recent changes of the backend's breaker state, oldest first, for display in
    /// `/state`.
    pub changes: VecDeque<Change>,
    pub(super) baselines: BackendBaselines,
    pub(super) limit: Option<Box<LocalLimit>>,
    pub(super) limit_settings: limit::Settings,
    /// The service's total timeout, which is the longest that a request can take.
    total: Duration,
    read: Reading,
    queue: Option<Box<LocalQueue>>,
    /// The latest Retry-After that the backend sent. It is remembered for as long as the breaker
    /// remembers request outcomes.
    retry_after: Duration,
    retry_after_at: Timestamp,
    read_at: Option<Timestamp>,
    /// The number of recent requests per priority, as exponentially decaying counts. They give each
    /// priority's share of the traffic, which decides which priorities are shed.
    wanted: ByPriority,
    /// The part of `wanted` that is reads.
    wanted_reads: f64,
    wanted_at: Timestamp,
    /// Whether the agent's local breaker has taken over the OPEN or HALF_OPEN state of the control
    /// plane's last decision, because that decision has become stale.
    taken_over: bool,
    /// Whether an operator's override of the breaker is active. No message announces that an
    /// override has expired, so the backend must be rechecked regularly while this is `true`.
    overridden: bool,
    /// Whether this agent tries other regions first because the backend is slow. While this is
    /// `true`, the backend is rechecked regularly, so that the preference ends if the other regions
    /// can no longer take the requests.
    is_avoided: bool,
    /// The control plane's instruction to send reads elsewhere, because the backend is slow.
    moved_reads: Option<MovedReads>,
}

impl BackendState {
    /// Creates the state for a newly configured backend.
    pub fn new(backend: Arc<Backend>, service: &Service, now: Timestamp) -> Self {
        Self {
            local: Local::new(&service.breaker, now),
            pending: Pending::default(),
            blame: OutlierTracker::default(),
            served: Arc::default(),
            kinds: Default::default(),
            unreported: Unreported::default(),
            buffers: samples::Buffers::default(),
            judge: Judge::new(service.affinity.is_some()),
            leases: Vec::new(),
            state: StateName::Closed,
            changes: VecDeque::new(),
            baselines: BackendBaselines::default(),
            limit: None,
            limit_settings: limit::Settings::default(),
            total: service.timeouts.total,
            read: Reading::new(total(&backend)),
            queue: None,
            retry_after: Duration::ZERO,
            retry_after_at: now,
            read_at: None,
            wanted: ByPriority::default(),
            wanted_reads: 0.0,
            wanted_at: now,
            taken_over: false,
            overridden: false,
            is_avoided: false,
            moved_reads: None,
            backend,
        }
    }

    /// Applies the service's breaker policy and timeout from a new configuration.
    pub fn set_policy(&mut self, service: &Service) {
        self.total = service.timeouts.total;
        self.judge.has_affinity = service.affinity.is_some();
        if *self.local.configured != service.breaker {
            self.local.set_policy(&service.breaker);
        }
    }

    /// Discards the backend's recorded failures, because they came from endpoints that have been
    /// replaced.
    pub(super) fn forget_evidence(&mut self, now: Timestamp) {
        self.local.reset(now);
        self.backend.shared.avoid.end_slow(now);
        self.backend.shared.avoid.end_resets(now);
    }

    /// Releases the state of a backend that was removed from the configuration. Its limits are
    /// lifted, so that requests that were already routed to the backend are still admitted.
    pub fn retire(&mut self) {
        self.give_back(|_| true);
        self.backend
            .shared
            .stance
            .store(Arc::new(AdmissionRule::pass()));
        self.backend.shared.learned_slots.set_limit(None);
        self.backend.shared.offer_room();
        self.backend.shared.baselines.publish(Default::default());
    }

    /// Returns the backend's counters since the agent started.
    pub fn counters(&self) -> Counters {
        self.read.get()
    }

    #[cfg(test)]
    pub(crate) fn limit_phase(&self) -> fleet_rules::backpressure::Phase {
        self.limit
            .as_ref()
            .map(|limit| limit.algorithm.phase())
            .unwrap_or_default()
    }

    /// Returns the state of the backend's queue, as estimated from this agent's requests.
    pub(super) fn queue(&self) -> QueueState {
        self.queue
            .as_ref()
            .map(|queue| queue.state())
            .unwrap_or_default()
    }

    /// Tells this backend's queue estimator the time, in seconds, that a request spends at the
    /// slowest of the service's other regions. See
    /// [`QueueMonitor::expect`](fleet_rules::queue::QueueMonitor::expect).
    pub(super) fn expect(&mut self, stay: f64) {
        if let Some(queue) = &mut self.queue {
            queue.monitor.expect(stay);
        }
    }

    /// Returns when a request was last meant for this backend, or `None` if there has been none.
    pub(super) fn last_wanted(&self) -> Option<Timestamp> {
        self.queue.as_ref().map(|_| self.wanted_at)
    }

    /// Returns whether the backend is too slow. That is the case if this agent already tries other
    /// regions first for that reason, or if the local breaker sees latencies far above the
    /// baseline.
    pub(super) fn is_slow(&self, now: Timestamp) -> bool {
        self.backend.shared.avoid.holds(DiversionReason::Slow, now) || self.local.is_slow(now)
    }

    /// Returns the rule that currently decides which requests are admitted to this backend.
    pub fn stance(&self) -> Arc<AdmissionRule> {
        self.backend.shared.stance.load_full()
    }

    /// Returns whether the backend is idle, meaning that its state cannot change until a request or
    /// a decision arrives.
    pub fn is_quiet(&self) -> bool {
        let passes = self.backend.shared.stance.load().rule == Rule::Pass;
        passes
            && !self.is_avoided
            && self.moved_reads.is_none()
            && self.backend.learned_limit().is_none()
            && !self.overridden
            && self.leases.is_empty()
            && self.local.is_quiet()
    }

    /// Returns whether the background task must evaluate the backend on each of its periodic runs,
    /// even if the backend has had no new requests.
    pub fn is_awake(&self, now: Timestamp) -> bool {
        let failing = self.backend.shared.failing.load(Relaxed);
        let is_limited = self
            .limit
            .as_ref()
            .is_some_and(|limit| limit.is_hot() || limit.is_busy());
        failing
            || self.kinds.is_busy()
            || is_limited
            || !self.is_quiet()
            || self.pending.is_awake(now)
            || self.unreported.is_awake(now)
    }

    /// Returns this agent's configured limit on requests in flight.
    pub fn max_concurrency(&self) -> u32 {
        self.backend.shared.max_concurrency.load(Relaxed)
    }
}
