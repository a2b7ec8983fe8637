//! A backend's queue as this agent sees it, and the waits that it has not reported yet.

use std::time::Duration;

use breaker_core::{
    Timestamp,
    queue::{QueueMonitor, QueueState},
    waits::Waits,
};
use rampmeter_api::v1;

use crate::{admit::backend::Backend, fleet::report::MAX_AGE};

/// Time between two samples, unless a report needs one sooner.
const SAMPLED_EVERY: Duration = Duration::from_millis(100);

/// Made with a backend's first request.
#[derive(Debug)]
pub(super) struct LocalQueue {
    pub(super) monitor: QueueMonitor,
    sampled: Timestamp,
    /// Requests that were meant for it since then.
    wanted: u64,
    unreported: Waits,
    reported: Timestamp,
}

impl LocalQueue {
    pub(super) fn new(now: Timestamp) -> Box<Self> {
        Box::new(Self {
            monitor: QueueMonitor::new(now),
            sampled: now,
            wanted: 0,
            unreported: Waits::default(),
            reported: now,
        })
    }

    pub(super) fn state(&self) -> QueueState {
        self.monitor.state()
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
        self.monitor.observe(&waits, now);
        backend.shared.avoid.set_loaded(self.monitor.is_loaded());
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
