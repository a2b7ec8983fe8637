//! The background task's state for one backend: its counters, local breaker, trial leases and
//! unreported counts. The backend's admission rule is computed from this state.
//!
//! The backend's normal latency is learned from all cores, and exchanged with the control plane.
//! A report carries a small random sample of responses, and the control plane responds with the
//! fleet's baselines if they have changed. A backend's first request causes a report at once, so
//! that the baselines arrive before that request can be overdue.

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
    ByPriority, PopId, Timestamp,
    backpressure::Timings,
    breaker::StateName,
    latency::{Learner, Response, Table},
    queue::QueueState,
    traffic::Unreported,
};
use prost::Message;
use rampmeter_api::{convert::decision::Decision, v1};

use self::{counts::total, slowness::MovedReads};
use crate::{
    addresses::judge::Judge,
    admit::{
        backend::{Backend, SharedState},
        counts::{
            diversion::DiversionReason,
            recorder::{Counters, Reading, Tally},
        },
        latency::{long_polls::PollAverages, request_class::SPREAD},
        lease::Lease,
        outliers::counts::OutlierTracker,
        rule::{AdmissionRule, Rule},
        samples::Sample,
    },
    fleet::{
        apply::ReceivedDecision,
        control::Control,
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

    /// Returns whether the backend is active or has something to report.
    pub fn is_awake(&self, now: Timestamp) -> bool {
        self.pending.has_counts() || self.is_busy() || self.is_active(now)
    }

    /// Returns whether requests were in flight or queued when they were last counted.
    pub(super) fn is_busy(&self) -> bool {
        self.limit.as_ref().is_some_and(|limit| limit.is_busy())
    }

    /// Returns whether the backend's state can change without a new request.
    pub(super) fn is_active(&self, now: Timestamp) -> bool {
        let failing = self.backend.shared.failing.load(Relaxed);
        let is_limited = self.limit.as_ref().is_some_and(|limit| limit.is_hot());
        failing
            || self.kinds.is_busy()
            || is_limited
            || !self.is_quiet()
            || self.pending.is_urgent()
            || self.pending.is_hot(now)
            || self.unreported.is_awake(now)
    }

    /// Returns this agent's configured limit on requests in flight.
    pub fn max_concurrency(&self) -> u32 {
        self.backend.shared.max_concurrency.load(Relaxed)
    }
}

/// The interval between regular reports, as a multiple of the short report interval (`Link::hot`).
/// That is 5 s in a small fleet, and up to 50 s in a large one.
const HOT_REPORTS: u32 = 50;

/// The minimum interval between reports that ask for the baselines of a backend that was idle.
const ASK_EVERY: Duration = Duration::from_millis(500);

/// The size at which the remaining backends are left for the next message.
const MAX_BYTES: usize = 32 * 1024;

/// The minimum age of a published table before it is replaced, for each of its entries. This bounds
/// the cost of a backend whose every request has a new path.
const LASTS_PER_ENTRY: Duration = Duration::from_millis(1);

/// The background task's knowledge of one backend's normal latency.
#[derive(Debug, Default)]
pub(super) struct BackendBaselines {
    learner: Learner,
    long_polls: PollAverages,
    publish_from: Timestamp,
    /// The baselines from before requests began to accumulate. Later ones may include a queue.
    calm: Arc<Table>,
    /// A uniform sample of the `responses` since the last report.
    unreported: Vec<Response>,
    responses: u64,
    /// When the last report was made, and how many requests had been sent by then.
    reported: Option<(Timestamp, u64)>,
    /// The version of the fleet's baselines, or 0 if the control plane has none.
    version: u32,
    /// Whether the control plane has been given this agent's baselines since it last had none.
    has_offered: bool,
}

/// When an agent's next reports about latency are due.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    round_began: Timestamp,
    /// Whether the backends did not all fit into the last message.
    is_unfinished: bool,
    ask_from: Timestamp,
}

impl BackendBaselines {
    /// Learns from the samples of all cores, and publishes the result to them. Returns their latencies.
    pub(super) fn learn(
        &mut self,
        shared: &SharedState,
        samples: &[Sample],
        may_queue: bool,
        now: Timestamp,
    ) -> Timings {
        self.long_polls.learn(shared, samples, now);
        if !may_queue {
            self.calm = Arc::clone(&shared.baselines.table());
        }
        let mut timings = Timings::default();
        let (typed, factor) = shared.slow_calls();
        for sample in samples {
            let Some(took) = sample.took else {
                continue;
            };
            let keys = sample.class.keys(sample.route, sample.method);
            timings.add(took, self.calm.typical(&keys));
            // A fixed threshold says nothing about what is normal.
            let is_slow = typed.is_none() && sample.seen.counts.slow > 0;
            let response = Response::new(keys, took, is_slow);
            self.learner.add(&response, factor, sample.at);
            self.keep(response, now);
        }
        if now >= self.publish_from {
            self.publish(shared, now);
        }
        timings
    }

    /// Keeps a response for the next report, by reservoir sampling.
    fn keep(&mut self, response: Response, now: Timestamp) {
        self.responses += 1;
        if self.unreported.len() < v1::LatencyReport::MAX_RESPONSES {
            return self.unreported.push(response);
        }
        let random = (self.responses ^ now.as_millis().wrapping_mul(SPREAD)).wrapping_mul(SPREAD);
        let index = (random >> 32) % self.responses;
        if let Some(replaced) = self.unreported.get_mut(index as usize) {
            *replaced = response;
        }
    }

    fn publish(&mut self, shared: &SharedState, now: Timestamp) {
        if let Some(mut table) = self.learner.changed_table() {
            if self.long_polls.are_requests_accumulating() {
                table.keep_ordinary_kinds(&shared.baselines.table());
            }
            self.publish_from = now + LASTS_PER_ENTRY * table.size() as u32;
            shared.baselines.publish(table);
        }
    }

    fn adopt(&mut self, shared: &SharedState, pop: &PopId, fleet: &v1::Baselines, now: Timestamp) {
        self.version = fleet.version;
        self.has_offered = false;
        if fleet.version == 0 {
            self.reported = None;
        }
        self.learner.adopt_at(pop, &fleet.list(), now);
        self.publish(shared, now);
    }
}

impl BackendState {
    /// Builds a report if the backend has been used since the last one, and that one was made no
    /// later than `unless_after`.
    fn report_latency(
        &mut self,
        unless_after: Timestamp,
        now: Timestamp,
    ) -> Option<v1::LatencyReport> {
        let reported = self.baselines.reported;
        if reported.is_some_and(|(at, _)| at > unless_after) {
            return None;
        }
        let sent = self.counters().get(Tally::Waits);
        let baselines = &mut self.baselines;
        if sent == reported.map_or(0, |(_, sent)| sent) && baselines.unreported.is_empty() {
            return None;
        }
        baselines.reported = Some((now, sent));
        baselines.responses = 0;
        let mut report = v1::LatencyReport {
            backend: self.backend.name.to_string(),
            version: baselines.version,
            ..Default::default()
        };
        for response in std::mem::take(&mut baselines.unreported) {
            report.push(response);
        }
        if baselines.version == 0 && !baselines.has_offered {
            let learned = baselines.learner.learned();
            baselines.has_offered = !learned.is_empty();
            report.learned = baselines.has_offered.then(|| v1::Baselines::of(&learned));
        }
        Some(report)
    }
}

impl Control {
    /// Applies the fleet's baselines.
    pub(crate) fn take_baselines(&mut self, all: &[v1::Baselines], now: Timestamp) {
        for fleet in all {
            if let Some(state) = self.backends.get_mut(fleet.backend.as_str()) {
                let shared = &state.backend.shared;
                state
                    .baselines
                    .adopt(shared, &self.identity.pop, fleet, now);
            }
        }
    }

    /// Returns the reports about latency that are due.
    pub(super) fn latency_reports(&mut self, now: Timestamp) -> Vec<v1::LatencyReport> {
        let Some(interval) = self.link.as_ref().map(|link| HOT_REPORTS * link.hot) else {
            return Vec::new();
        };
        let schedule = &mut self.usage.latency;
        if now.since(schedule.round_began) >= interval {
            (schedule.round_began, schedule.is_unfinished) = (now, true);
        }
        let (mut reports, mut bytes) = (Vec::new(), 0);
        let mut is_full = |state: &mut BackendState, unless_after| {
            if let Some(report) = state.report_latency(unless_after, now) {
                bytes += report.encoded_len();
                reports.push(report);
            }
            bytes >= MAX_BYTES
        };
        if schedule.is_unfinished {
            let unless_after = schedule.round_began - ASK_EVERY;
            let mut states = self.backends.values_mut();
            schedule.is_unfinished = states.any(|state| is_full(state, unless_after));
        } else if now >= schedule.ask_from {
            for name in &self.agenda.backends.awake {
                let state = self.backends.get_mut(name);
                if state.is_some_and(|state| is_full(state, now - 2 * interval)) {
                    break;
                }
            }
            if !reports.is_empty() {
                schedule.ask_from = now + ASK_EVERY;
            }
        }
        reports
    }
}
