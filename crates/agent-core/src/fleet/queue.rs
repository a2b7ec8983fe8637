//! Estimates a backend's queue from the wait times of this agent's requests, and collects those
//! wait times for reports.

use std::time::Duration;

use fleet_rules::{
    Timestamp,
    queue::{QueueMonitor, QueueState},
    waits::Waits,
};
use rampmeter_api::v1;

use crate::{admit::backend::Backend, fleet::report::MAX_AGE};

/// How often the wait times of a backend's requests are sampled to estimate its queue. Building a
/// report takes an extra sample.
const SAMPLED_EVERY: Duration = Duration::from_millis(100);

/// This agent's estimate of one backend's queue. It is created on the backend's first request.
#[derive(Debug)]
pub(super) struct LocalQueue {
    pub(super) monitor: QueueMonitor,
    sampled: Timestamp,
    /// The number of requests meant for the backend since the last sample.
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

    /// Adds `requests` to the count of requests meant for this backend, whether or not they were
    /// admitted. The count feeds the estimate of the backend's queue.
    pub(super) fn want(&mut self, requests: u64) {
        self.wanted += requests;
    }

    /// Updates the estimate of the backend's queue if `SAMPLED_EVERY` has passed since the last
    /// update. `waiting` is the number of requests that are waiting for response headers.
    pub(super) fn follow(&mut self, backend: &Backend, waiting: u32, now: Timestamp) {
        if now.since(self.sampled) >= SAMPLED_EVERY {
            self.sample(backend, waiting, now);
        }
    }

    fn sample(&mut self, backend: &Backend, waiting: u32, now: Timestamp) {
        let mut waits = Waits {
            wanted: std::mem::take(&mut self.wanted),
            in_flight: waiting.into(),
            held: backend.shared.stall.held().into(),
            ..Default::default()
        };
        for shard in &backend.shards {
            shard.waits.take(&mut waits, now);
        }
        // Treat all wait times as confirmed. The control plane's estimate trusts a long wait only
        // if other agents see it too, but this local estimate has no other agents to compare with.
        waits.confirmed = Duration::MAX;
        if waits.left.is_empty() && waits.failed.is_empty() {
            self.monitor.note_oldest(now - waits.waiting.longest());
        }
        self.monitor.observe(&waits, now);
        backend.shared.avoid.set_loaded(self.monitor.is_loaded());
        self.sampled = now;
        // Drop old unreported wait times, because the control plane would mistake them for recent
        // ones.
        if now.since(self.reported) > MAX_AGE {
            self.unreported = Waits::default();
            self.reported = now;
        }
        self.unreported.answered.merge(&waits.answered);
        self.unreported.left.merge(&waits.left);
        self.unreported.failed.merge(&waits.failed);
        self.unreported.deadlines.merge(&waits.deadlines);
        self.unreported.waiting = waits.waiting;
    }

    /// Builds a report for the control plane on how long this backend's requests have waited since
    /// the last report.
    pub(super) fn report(
        &mut self,
        backend: &Backend,
        waiting: u32,
        now: Timestamp,
    ) -> v1::WaitsReport {
        self.sample(backend, waiting, now);
        self.reported = now;
        let waits = std::mem::take(&mut self.unreported);
        v1::WaitsReport {
            answered: waits.answered.counts().to_vec(),
            left: waits.left.counts().to_vec(),
            failed: waits.failed.counts().to_vec(),
            deadlines: waits.deadlines.counts().to_vec(),
            waiting: waits.waiting.counts().to_vec(),
            held: backend.shared.stall.held(),
            round_trip_ms: backend.shared.round_trip.millis(),
            ..Default::default()
        }
    }
}
