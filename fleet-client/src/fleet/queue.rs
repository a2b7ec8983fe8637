//! A backend's queue as this agent sees it, and the waits that it has not reported yet. The agent
//! limits its own part of that queue, by the fleet's rule, where the fleet cannot: see [`Cause`].

use std::time::Duration;

use breaker_core::{
    Timestamp, explain,
    queue::{FailoverLimit, Limiter, QueueMonitor, QueueState, Terms},
    waits::Waits,
};
use rampmeter_api::v1;

use crate::{admit::backend::Backend, clock, fleet::report::MAX_AGE};

/// Time between two samples, unless a report needs one sooner.
const SAMPLED_EVERY: Duration = Duration::from_millis(100);

/// Least time between two log lines about a limit.
const LOGGED_EVERY: Duration = Duration::from_mins(1);

/// Seconds beyond twice the usual latency that requests may wait for the siblings of ejected endpoints,
/// until callers' patience is known.
const BESIDE_EJECTED: f64 = 3.0;

/// Why the agent limits a queue itself.
#[derive(Debug, Clone, Copy)]
pub(super) enum Cause {
    /// No control plane answers.
    CutOff,
    /// It has ejected this share of the endpoints. Behind a plain proxy their errors would shed that
    /// share and keep the siblings' queue short, so no more than that is refused.
    Ejected(f64),
}

/// Made with a backend's first request.
#[derive(Debug)]
pub(super) struct LocalQueue {
    pub(super) monitor: QueueMonitor,
    sampled: Timestamp,
    /// Requests that were meant for it since then.
    wanted: u64,
    unreported: Waits,
    reported: Timestamp,
    limit: Option<Box<Limit>>,
    /// `None`: requests that fail over to it are not limited.
    failover: Option<Box<FailoverLimit>>,
}

/// The agent's own limit on a queue.
#[derive(Debug)]
struct Limit {
    limiter: Limiter,
    cause: Cause,
    terms: Terms,
    /// The share of the demand that passes.
    share: f64,
    logged: Option<Timestamp>,
}

impl Limit {
    fn log(&mut self, backend: &Backend, queue: &QueueState, now: Timestamp) {
        if self.share < 1.0 && self.logged.is_none_or(|at| now.since(at) >= LOGGED_EVERY) {
            self.logged = Some(now);
            let why = explain::queue(queue);
            let what = match self.cause {
                Cause::CutOff => {
                    "no control plane: this agent throttles requests that would be late"
                }
                Cause::Ejected(_) => {
                    "this agent throttles requests that queue at the siblings of an ejected endpoint"
                }
            };
            tracing::info!(backend = %backend.name, why, "{what}");
        }
    }
}

impl LocalQueue {
    pub(super) fn new(now: Timestamp) -> Box<Self> {
        Box::new(Self {
            monitor: QueueMonitor::new(now),
            sampled: now,
            wanted: 0,
            unreported: Waits::default(),
            reported: now,
            limit: None,
            failover: None,
        })
    }

    pub(super) fn state(&self) -> QueueState {
        self.monitor.state()
    }

    /// Why the agent should limit this queue, if it should.
    pub(super) fn cause(
        &self,
        backend: &Backend,
        terms: &Terms,
        is_cut_off: bool,
    ) -> Option<Cause> {
        let addresses = &backend.shared.addresses;
        let ejected = addresses.share_answering_errors(clock::instant());
        let is_limited =
            (is_cut_off && self.state().patience.is_some()) || terms.latency_target.is_some();
        match ejected > 0.0 && !is_limited {
            true => Some(Cause::Ejected(ejected)),
            false => is_cut_off.then_some(Cause::CutOff),
        }
    }

    /// Limits the queue on these terms from now on, or ends that if there is no cause. Returns the
    /// share of the demand that passes, if it is not all.
    pub(super) fn limit(&mut self, cause: Option<Cause>, mut terms: Terms) -> Option<f64> {
        let Some(cause) = cause else {
            self.limit = None;
            return None;
        };
        let least = match cause {
            Cause::CutOff => 0.0,
            Cause::Ejected(share) => {
                let queue = self.state();
                let longest = queue.patience.unwrap_or(2.0 * queue.usual + BESIDE_EJECTED);
                terms.latency_target = Duration::try_from_secs_f64(longest).ok();
                1.0 - share
            }
        };
        let limit = self.limit.get_or_insert_with(|| {
            Box::new(Limit {
                limiter: Limiter::default(),
                cause,
                terms,
                share: 1.0,
                logged: None,
            })
        });
        (limit.cause, limit.terms) = (cause, terms);
        (limit.share < 1.0).then_some(limit.share.max(least))
    }

    /// Sets whether requests that fail over to the backend are limited.
    pub(super) fn limit_failover(&mut self, is_on: bool) {
        self.failover = is_on.then(|| self.failover.take().unwrap_or_default());
    }

    /// Counts requests that are meant for the backend.
    pub(super) fn want(&mut self, requests: u64) {
        self.wanted += requests;
    }

    /// Takes a sample if one is due; `waiting` requests wait for a response's header.
    pub(super) fn follow(&mut self, backend: &Backend, waiting: u32, now: Timestamp) {
        if now.since(self.sampled) >= SAMPLED_EVERY {
            self.sample(backend, waiting, now);
        }
    }

    fn sample(&mut self, backend: &Backend, waiting: u32, now: Timestamp) {
        let mut waits = Waits::default();
        waits.wanted = std::mem::take(&mut self.wanted);
        waits.in_flight = waiting.into();
        waits.held = backend.shared.stall.held().into();
        for shard in &backend.shards {
            shard.waits.take(&mut waits, now);
        }
        // It is its own only witness.
        waits.confirmed = Duration::MAX;
        let state = self.monitor.observe(&waits, now);
        if let Some(limit) = &mut self.limit {
            limit.share = limit
                .limiter
                .share(&mut self.monitor, &waits, &limit.terms, now);
            limit.log(backend, &state, now);
        }
        let failover = &backend.shared.failover;
        let limit = self.failover.as_mut().and_then(|limit| {
            let held_for = failover.take_held_for();
            limit.observe(&self.monitor, &waits, held_for, now.since(self.sampled));
            limit.get()
        });
        // Requests that have their header, such as streams, are in no queue.
        let answered = backend.in_flight().saturating_sub(waiting);
        failover.set(limit.map(|limit| limit.saturating_add(answered)));
        failover.set_callers_leave_soon(state.callers_leave_soon());
        backend.shared.avoid.set_loaded(self.monitor.is_loaded());
        backend.shared.stall.set_queued(state.queued());
        backend.shared.stall.set_recovery(&state);
        self.sampled = now;
        // The control plane would take older waits for recent ones.
        if now.since(self.reported) > MAX_AGE {
            (self.unreported, self.reported) = (Waits::default(), now);
        }
        self.unreported.answered.merge(&waits.answered);
        self.unreported.left.merge(&waits.left);
        self.unreported.failed.merge(&waits.failed);
        self.unreported.deadlines.merge(&waits.deadlines);
        self.unreported.waiting = waits.waiting;
    }

    /// Takes the waits for a report.
    pub(super) fn report(
        &mut self,
        backend: &Backend,
        waiting: u32,
        now: Timestamp,
    ) -> v1::WaitsReport {
        self.sample(backend, waiting, now);
        self.reported = now;
        let waits = std::mem::take(&mut self.unreported);
        let mut report = v1::WaitsReport::default();
        report.answered = waits.answered.counts().to_vec();
        report.left = waits.left.counts().to_vec();
        report.failed = waits.failed.counts().to_vec();
        report.deadlines = waits.deadlines.counts().to_vec();
        report.waiting = waits.waiting.counts().to_vec();
        report.held = backend.shared.stall.held();
        report.round_trip_ms = backend.shared.round_trip.millis();
        report
    }
}
