//! One backend on the control side: its counts, local breaker, leases and unreported counts,
//! and the resulting admission rule.

use std::{collections::VecDeque, sync::Arc, sync::atomic::Ordering::Relaxed, time::Duration};

use breaker_core::{
    ByPriority, Circuit, Mix, Mode, PopId, Timestamp, Tuning,
    breaker::{Happening, StateName, TrialOutcome},
    explain,
    histogram::BUCKETS,
    queue::QueueState,
};
use fleet_config::Service;
use prost::Message;
use rampmeter_api::{convert::decision::Decision, v1};

use crate::{
    admit::{
        backend::Backend,
        diversion::DiversionReason,
        lease::Lease,
        outliers::counts::Blame,
        outliers::samples::Note,
        recorder::{Counters, Reading, Tally},
        refusal::RefusalReason,
        rule::{AdmissionRule, Inputs, Rule, ruling},
    },
    clock::unix_ms,
    fleet::{
        apply::Held,
        limit::{self, LocalLimit},
        local::{Identity, Local, Moment},
        queue::LocalQueue,
        report::{Gauges, Latencies, Pending, accused, seen},
    },
};

/// Changes of state kept for `/state`.
const MAX_CHANGES: usize = 16;

/// A service has idempotent requests if one arrived within this time.
const IDEMPOTENT_LATELY: Duration = Duration::from_secs(2);

/// Time over which this agent's own mix of priorities is measured, as for the fleet's.
const MIX_LASTS: Duration = Duration::from_secs(10);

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

    /// Reads new counts of all cores. Returns whether there were any.
    pub fn drain(&mut self, now: Timestamp) -> bool {
        let news = self.count(now);
        let waiting = self.waiting();
        if let Some(queue) = &mut self.queue {
            queue.follow(&self.backend, waiting, now);
            if queue.state().is_full {
                self.pending.heat(now);
            }
        }
        let patience = self.queue().patience;
        if let Some(limit) = &mut self.limit {
            if limit.follow(&self.backend, self.limit_settings, patience, now) {
                self.pending.note_news(now);
            }
            if limit.is_hot() {
                self.pending.heat(now);
            }
        }
        let shared = &self.backend.shared;
        if shared.failing.load(Relaxed) {
            self.blame(now);
        } else if self.pending.is_hot(now) {
            shared.failing.store(true, Relaxed);
        }
        news
    }

    fn count(&mut self, now: Timestamp) -> bool {
        let read = total(&self.backend);
        let delta = read.since(&self.read.get());
        if delta.is_zero() {
            return false;
        }
        self.read.set(read);
        let shards = self.backend.shards.iter();
        let wanted = shards.map(|shard| shard.recorder.take_retry_after()).max();
        let wanted = wanted.unwrap_or_default();
        let counts_still = now.since(self.retry_after_at) < self.local.configured.window;
        if !wanted.is_zero() || !counts_still {
            (self.retry_after, self.retry_after_at) = (wanted, now);
        }
        if delta.get(Tally::IdempotentDemand) > 0 {
            self.idempotent_at = Some(now);
        }
        self.want(&delta, now);
        let queue = self.queue.get_or_insert_with(|| LocalQueue::new(now));
        queue.want(delta.wanted().total() as u64);
        self.limit.get_or_insert_default().want(delta.wanted());
        self.pending.add(now, &delta, wanted);
        self.local.record(now, seen(&delta));
        self.blame.endpoints.add(
            &self.backend.shared.failed_endpoints,
            seen(&delta).counts.failures,
            now,
        );
        true
    }

    /// Updates outcomes by URL and caller while requests fail. URLs that fail at this backend
    /// only are served elsewhere.
    fn blame(&mut self, now: Timestamp) {
        let shared = &self.backend.shared;
        for shard in &self.backend.shards {
            self.notes.clear();
            shard.notes.swap(&mut self.notes);
            self.blame.add(&self.notes, now, |by, hash| {
                let shards = self.backend.shards.iter();
                let parts = shards.map(|shard| shard.lately.part(by, hash));
                parts.fold((0, 0), |(a, b), (x, y)| (a + x, b + y))
            });
        }
        self.blame.expire(now, self.local.reach(now));
        for url in self.blame.failing_alone(&self.local.configured) {
            if shared
                .moved
                .add(url, now, self.local.configured.open_duration)
            {
                let url = format_args!("{url:016x}");
                tracing::info!(backend = %shared.name, %url, "one URL fails alone: another region is asked first");
            }
        }
        if shared.moved.sweep(now) == 0 && !self.pending.is_hot(now) {
            shared.failing.store(false, Relaxed);
            // At a quiet backend its entries are still evidence.
            if self.local.reach(now) <= self.local.configured.window {
                self.blame = Blame::default();
            }
            self.notes = Vec::new();
            for shard in &self.backend.shards {
                shard.notes.swap(&mut Vec::new());
            }
        }
    }

    fn want(&mut self, delta: &Counters, now: Timestamp) {
        let fades = now.since(self.wanted_at).as_secs_f64() / MIX_LASTS.as_secs_f64();
        let left = ByPriority(self.wanted.0.map(|rate| rate * (-fades).exp()));
        self.wanted = left + delta.wanted();
        self.wanted_at = now;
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

    /// Accepts a lease of the fleet, if the decision allows trials.
    pub fn grant(
        &mut self,
        id: &str,
        expires_in: Duration,
        decision: &Decision,
        pop: &PopId,
        now: Timestamp,
    ) -> bool {
        let waiting = match ruling(decision, pop, now) {
            Circuit::Open { .. } | Circuit::HalfOpen { .. } => {
                decision.mode(self.local.configured.mode, now) == Mode::Enforce
            }
            Circuit::Closed { .. } => false,
        };
        let known = self.leases.iter().any(|lease| lease.id == id);
        if waiting && !known {
            let idempotent = self.idempotent(now);
            let lease = Lease::new(id.to_owned(), now, expires_in, self.total, idempotent);
            self.leases.push(Arc::new(lease));
        }
        waiting
    }

    fn idempotent(&self, now: Timestamp) -> bool {
        let at = self.idempotent_at;
        at.is_some_and(|at| now.since(at) < IDEMPOTENT_LATELY)
    }

    /// Applies a newer decision. Leases end with their round of trials.
    pub fn decided(&mut self, decision: &Decision, pop: &PopId, now: Timestamp) {
        match ruling(decision, pop, now) {
            Circuit::HalfOpen { .. } => {}
            Circuit::Open { .. } | Circuit::Closed { .. } => {
                self.give_back(|_| true);
            }
        }
    }

    /// Steps the local breaker and computes the rule. Returns the fleet's leases that ended.
    pub fn refresh(&mut self, context: &Context<'_>) -> Vec<(Arc<Lease>, TrialOutcome)> {
        let now = context.now;
        let fresh = context
            .held
            .is_some_and(|held| held.is_fresh(now, context.valid_for));
        let over = context.held.and_then(|held| held.decision.over.as_ref());
        self.overridden = over.is_some_and(|over| now < over.expires);
        self.move_local(context, fresh);
        let (avoid, policy) = (&self.backend.shared.avoid, &self.local.configured);
        self.is_avoided = avoid.holds(DiversionReason::Slow, now);
        let is_enforced = self.mode(context) == Mode::Enforce;
        avoid.set_resets_count(is_enforced && !policy.has_fixed_failure_rate());
        let ended = self.ended_leases(now);
        let stance = AdmissionRule::of(&Inputs {
            decision: context.held.map(|held| &held.decision),
            fresh,
            pop: &context.identity.pop,
            policy: &self.local.configured,
            local: self.local.circuit(),
            leases: &self.leases,
            local_lease: self.local.lease(),
            mix: Mix::of(self.wanted),
            now,
        });
        let mut stance = self.throttle(stance, context);
        // For a true Retry-After: by default a backend that is alone has no ramp.
        if let Rule::Refuse {
            ramp,
            reason: RefusalReason::Local,
            ..
        } = &mut stance.rule
            && context.alone
        {
            *ramp = self.local.configured.alone().ramp_duration;
        }
        let before = self.state;
        self.take(stance, now);
        if self.state != before {
            self.pending.put_off(now);
        }
        ended
    }

    /// The mode in force.
    fn mode(&self, context: &Context<'_>) -> Mode {
        let configured = self.local.configured.mode;
        let mode = |held: &Held<Decision>| held.decision.mode(configured, context.now);
        context.held.map_or(configured, mode)
    }

    /// Whether the mode in force lets breakers and throttles decide.
    fn decides(&self, context: &Context<'_>) -> bool {
        matches!(self.mode(context), Mode::Enforce | Mode::Shadow)
    }

    /// Shows what the agent's own limit serves as a throttle.
    fn throttle(&mut self, stance: AdmissionRule, context: &Context<'_>) -> AdmissionRule {
        self.limit_settings.is_on =
            self.local.configured.overload_throttle && self.mode(context) == Mode::Enforce;
        self.limit_settings.latency_target = self.tuning.latency_target;
        match self.limit.as_ref().and_then(|limit| limit.share()) {
            Some(share) => stance.throttled(share, Mix::of(self.wanted)),
            None => stance,
        }
    }

    fn move_local(&mut self, context: &Context<'_>, fresh: bool) {
        let now = context.now;
        let decision = context.held.map(|held| &held.decision);
        let ruling = decision.map(|decision| ruling(decision, &context.identity.pop, now));
        let fleet_holds = matches!(
            ruling,
            Some(Circuit::Open { .. } | Circuit::HalfOpen { .. })
        );
        if !self.decides(context) || (fleet_holds && fresh) {
            self.taken_over = false;
            self.local.reset(now);
            return;
        }
        match ruling {
            Some(circuit) if fleet_holds && !self.taken_over => {
                tracing::warn!(backend = %self.backend.name, "the fleet's decision is stale: the local breaker takes over");
                self.local.take_over(circuit, now);
                self.taken_over = true;
            }
            _ if self.taken_over && !fleet_holds => {
                self.taken_over = false;
                // A ramp that it has begun goes on.
                if self.local.state() != StateName::Closed {
                    self.local.reset(now);
                }
            }
            _ => {}
        }
        let moment = Moment {
            identity: context.identity,
            retry_after: (!self.retry_after.is_zero()).then_some(self.retry_after),
            total: self.total,
            idempotent: self.idempotent(now),
            metered: fresh,
            alone: context.alone,
            accused: self
                .blame
                .accused()
                .iter()
                .map(|a| a.evidence())
                .chain(self.blame.endpoints.evidence())
                .collect(),
            now,
        };
        for happening in self.local.evaluate_with(&moment, self.tuning, self.queue()) {
            self.log(&happening);
        }
        // A metered backend is slow because of its load, which the fleet's throttle handles.
        let metered = fresh && decision.is_some_and(|decision| decision.throttle.is_some());
        // Only the fleet knows whether a surge fits into another region.
        let is_crowd = self.queue().answers_surge();
        let avoid = &self.backend.shared.avoid;
        // An avoided region would get no trials.
        let is_shut = self.local.state() != StateName::Closed;
        if context.alone || is_crowd || is_shut {
            avoid.end_slow(now);
        } else if !metered
            && self.local.is_slow(now)
            && avoid.slow(now, self.local.configured.open_duration)
        {
            tracing::info!(backend = %self.backend.name, "it is much slower than usual here: another region is asked first");
        }
    }

    fn log(&mut self, happening: &Happening) {
        let backend = &self.backend.name;
        if let Happening::Transition {
            from, to, evidence, ..
        } = happening
        {
            let why = evidence.as_ref().map(explain::evidence).unwrap_or_default();
            tracing::info!(%backend, ?from, ?to, why, "local breaker");
            self.pending.hurry();
        } else {
            tracing::debug!(%backend, ?happening, "local breaker");
        }
    }

    fn give_back(&self, which: impl Fn(&Lease) -> bool) {
        for lease in self.leases.iter().filter(|lease| which(lease)) {
            lease.give_back();
        }
    }

    fn ended_leases(&mut self, now: Timestamp) -> Vec<(Arc<Lease>, TrialOutcome)> {
        self.give_back(|lease| now >= lease.claim_until);
        let ended = self
            .leases
            .extract_if(.., |lease| lease.outcome().is_some());
        ended
            .filter_map(|lease| lease.outcome().map(|outcome| (lease, outcome)))
            .collect()
    }

    fn take(&mut self, stance: AdmissionRule, now: Timestamp) {
        let shared = &self.backend.shared;
        if **shared.stance.load() == stance {
            return;
        }
        let state = stance.state(self.local.state());
        let by_fleet = stance.by_fleet();
        if stance.is_shut() && !shared.stance.load().is_shut() {
            shared.shuts.fetch_add(1, Relaxed);
            shared.queue.breaker_opened(now);
        }
        let concerns_queue = stance.is_shut() || shared.stance.load().is_shut();
        shared.stance.store(Arc::new(stance));
        if concerns_queue {
            shared.queue.wake_all();
        }
        if state == self.state {
            return;
        }
        let change = Change {
            unix_ms: unix_ms(),
            from: std::mem::replace(&mut self.state, state),
            to: state,
            by_fleet,
        };
        tracing::info!(backend = %self.backend.name, from = ?change.from, to = ?state, by_fleet, "state");
        if self.changes.len() == MAX_CHANGES {
            self.changes.pop_front();
        }
        self.changes.push_back(change);
    }

    /// Requests that wait for a response's header.
    fn waiting(&self) -> u32 {
        let waited = self.read.get().get(Tally::Waited);
        let waits = self.read.get().get(Tally::Waits).wrapping_sub(waited);
        u32::try_from(waits).unwrap_or_default()
    }

    /// Whether a report is due, urgency aside.
    pub fn is_due(&self, now: Timestamp, calm: Duration, hot: Duration) -> bool {
        let closed = self.stance().admission(now) >= 1.0;
        self.pending.is_due(now, closed, calm, hot)
    }

    /// Takes the counts not yet reported.
    pub fn report(&mut self, now: Timestamp, calm: Duration) -> v1::BackendReport {
        let latencies = self
            .pending
            .wants_latencies(now, calm)
            .then(|| self.latencies().0);
        let gauges = Gauges {
            in_flight: self.backend.in_flight(),
            waiting: self.waiting(),
            queued: self.backend.shared.queue.len(),
            local_state: self.local.state().into(),
        };
        let name = self.backend.name.as_str();
        v1::BackendReport {
            accused: accused(&mut self.blame, now),
            ..self.pending.take(name, gauges, latencies.as_deref(), now)
        }
    }

    /// Takes the waits not yet reported.
    pub(super) fn report_waits(&mut self, now: Timestamp) -> v1::WaitsReport {
        let waiting = self.waiting();
        let queue = self.queue.as_mut();
        let mut report = queue.map_or_else(Default::default, |queue| {
            queue.report(&self.backend, waiting, now)
        });
        let flow = self
            .limit
            .as_mut()
            .map(|limit| limit.report(&self.backend, self.pending.is_hot(now)));
        if let Some(flow) = flow.filter(|_| self.limit_settings.is_on) {
            report.flow = flow.encode_to_vec();
        }
        report
    }

    /// Latencies since the start, and their sum in microseconds.
    pub fn latencies(&self) -> (Box<Latencies>, u64) {
        let mut sum = Box::new([0; BUCKETS]);
        let shards = self.backend.shards.iter();
        let micros = shards
            .map(|shard| shard.recorder.read_latency(&mut sum))
            .sum();
        (sum, micros)
    }

    /// The limit in force on requests in flight.
    pub fn max_concurrency(&self) -> u32 {
        self.backend.shared.max_concurrency.load(Relaxed)
    }
}

fn total(backend: &Backend) -> Counters {
    let mut sum = Counters::default();
    for shard in &backend.shards {
        sum.add(&shard.recorder.read());
    }
    sum
}
