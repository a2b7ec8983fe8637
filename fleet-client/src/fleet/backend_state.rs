//! One backend on the control side: its counts, local breaker, leases and unreported counts,
//! and the resulting admission rule.

mod counts;
mod leases;
mod refresh;
mod reports;

use std::{collections::VecDeque, sync::Arc, sync::atomic::Ordering::Relaxed, time::Duration};

use breaker_core::{ByPriority, Timestamp, Tuning, breaker::StateName, queue::QueueState};
use fleet_config::Service;
use rampmeter_api::convert::decision::Decision;

use self::counts::total;
use crate::{
    admit::{
        backend::Backend,
        counts::{
            diversion::DiversionReason,
            recorder::{Counters, Reading},
        },
        lease::Lease,
        outliers::{counts::Blame, samples::Note},
        rule::{AdmissionRule, Rule},
    },
    fleet::{
        apply::Held,
        limit::{self, LocalLimit},
        local::{Identity, Local},
        queue::LocalQueue,
        report::Pending,
    },
};

/// Inputs of a refresh.
#[derive(Debug)]
pub struct Context<'a> {
    /// This agent.
    pub identity: &'a Identity,
    /// The fleet's decision.
    pub held: Option<&'a Held<Decision>>,
    /// Age at which a decision is stale.
    pub valid_for: Duration,
    /// No other region of the service takes requests.
    pub alone: bool,
    /// Now.
    pub now: Timestamp,
}

/// A change of the effective state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Change {
    /// Time of the change, in Unix milliseconds.
    pub unix_ms: u64,
    /// Before.
    pub from: StateName,
    /// After.
    pub to: StateName,
    /// The fleet or POP decided, not the local breaker.
    pub by_fleet: bool,
}

/// One backend of the configuration in force.
#[derive(Debug)]
pub struct BackendState {
    /// The part of the backend that requests share.
    pub backend: Arc<Backend>,
    /// This agent's own breaker.
    pub local: Local,
    /// Counts not yet reported.
    pub pending: Pending,
    /// Outcomes by URL and caller.
    pub blame: Blame,
    notes: Vec<Note>,
    /// Leases of the fleet.
    pub leases: Vec<Arc<Lease>>,
    /// The effective state.
    pub state: StateName,
    /// Its latest changes, oldest first.
    pub changes: VecDeque<Change>,
    /// Of its service, as configured now.
    pub(crate) tuning: Tuning,
    pub(super) limit: Option<Box<LocalLimit>>,
    pub(super) limit_settings: limit::Settings,
    /// Longest time a request takes.
    total: Duration,
    read: Reading,
    queue: Option<Box<LocalQueue>>,
    /// The backend's own, as long as evidence counts.
    retry_after: Duration,
    retry_after_at: Timestamp,
    idempotent_at: Option<Timestamp>,
    /// Recent demand by priority, decaying.
    wanted: ByPriority,
    wanted_at: Timestamp,
    /// The local breaker has taken over a stale decision.
    taken_over: bool,
    /// An override is in force, which ends by itself.
    overridden: bool,
    /// It is avoided for slowness, which other regions may end.
    is_avoided: bool,
}

impl BackendState {
    /// A backend that was just configured.
    pub fn new(backend: Arc<Backend>, service: &Service, now: Timestamp) -> Self {
        Self {
            local: Local::new(&service.breaker, now),
            pending: Pending::default(),
            blame: Blame::default(),
            notes: Vec::new(),
            leases: Vec::new(),
            state: StateName::Closed,
            changes: VecDeque::new(),
            tuning: Tuning::default(),
            limit: None,
            limit_settings: limit::Settings::default(),
            total: service.timeouts.total,
            read: Reading::new(total(&backend)),
            queue: None,
            retry_after: Duration::ZERO,
            retry_after_at: now,
            idempotent_at: None,
            wanted: ByPriority::default(),
            wanted_at: now,
            taken_over: false,
            overridden: false,
            is_avoided: false,
            backend,
        }
    }

    /// The configuration changed.
    pub fn set_policy(&mut self, service: &Service) {
        self.total = service.timeouts.total;
        if *self.local.configured != service.breaker {
            self.local.set_policy(&service.breaker);
        }
    }

    /// Its endpoints were replaced.
    pub(super) fn forget_evidence(&mut self, now: Timestamp) {
        self.local.reset(now);
        self.backend.shared.avoid.end_slow(now);
        self.backend.shared.avoid.end_resets(now);
    }

    /// It left the configuration; its last requests pass.
    pub fn retire(&mut self) {
        self.give_back(|_| true);
        self.backend
            .shared
            .stance
            .store(Arc::new(AdmissionRule::pass()));
        self.backend.shared.places.set_limit(None);
        self.backend.shared.offer_room();
        for shard in &self.backend.shards {
            shard.forget_usuals();
        }
    }

    /// Counts since the start.
    pub fn counters(&self) -> Counters {
        self.read.get()
    }

    /// Its queue, by this agent's requests.
    pub(super) fn queue(&self) -> QueueState {
        self.queue
            .as_ref()
            .map(|queue| queue.state())
            .unwrap_or_default()
    }

    /// See [`QueueMonitor::expect`](breaker_core::queue::QueueMonitor::expect).
    pub(super) fn expect(&mut self, stay: f64) {
        if let Some(queue) = &mut self.queue {
            queue.monitor.expect(stay);
        }
    }

    /// When a request last wanted it.
    pub(super) fn last_wanted(&self) -> Option<Timestamp> {
        self.queue.as_ref().map(|_| self.wanted_at)
    }

    /// Whether other regions are, or should be, asked first because it is slow.
    pub(super) fn is_slow(&self, now: Timestamp) -> bool {
        self.backend.shared.avoid.holds(DiversionReason::Slow, now) || self.local.is_slow(now)
    }

    /// The admission rule in force.
    pub fn stance(&self) -> Arc<AdmissionRule> {
        self.backend.shared.stance.load_full()
    }

    /// Whether nothing changes without requests or decisions.
    pub fn is_quiet(&self) -> bool {
        let passes = self.backend.shared.stance.load().rule == Rule::Pass;
        passes
            && !self.is_avoided
            && self.backend.learned_limit().is_none()
            && !self.overridden
            && self.leases.is_empty()
            && self.local.is_quiet()
    }

    /// Whether it needs a look at each turn, also without requests.
    pub fn is_awake(&self, now: Timestamp) -> bool {
        let failing = self.backend.shared.failing.load(Relaxed);
        let is_limited = self
            .limit
            .as_ref()
            .is_some_and(|limit| limit.is_hot() || limit.is_busy());
        failing || is_limited || !self.is_quiet() || self.pending.is_awake(now)
    }

    /// The limit in force on requests in flight.
    pub fn max_concurrency(&self) -> u32 {
        self.backend.shared.max_concurrency.load(Relaxed)
    }
}
