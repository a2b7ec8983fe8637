//! Builds this agent's reports about a backend for the control plane.

use std::time::Duration;

use fleet_rules::{Timestamp, histogram::BUCKETS};
use prost::Message;
use rampmeter_api::v1;

use super::BackendState;
use crate::fleet::report::{Gauges, Latencies, accused};

impl BackendState {
    /// Returns whether this backend's periodic report to the control plane is due. `calm` is the
    /// normal report interval, and `hot` is the shorter one for a backend with problems. Urgent
    /// reports are handled separately.
    pub fn is_due(&self, now: Timestamp, calm: Duration, hot: Duration) -> bool {
        let closed = self.stance().admission(now) >= 1.0;
        self.pending.is_due(now, closed, calm, hot)
    }

    /// Returns whether the control plane must get a report as soon as the pace of reports allows.
    pub(in crate::fleet) fn has_urgent_report(&self, now: Timestamp, hot: Duration) -> bool {
        let (pending, rows) = (&self.pending, &self.unreported);
        pending.is_urgent()
            || (pending.is_prompt(now) && pending.has_counts())
            || (rows.is_awake(now) && rows.is_urgent(now, hot))
    }

    /// Builds this backend's report to the control plane from the request counts that have not been
    /// reported yet.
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

    /// Builds a report for the control plane on how long this backend's requests have waited since
    /// the last report. It also carries the samples from which the concurrency limit is learned.
    pub(in crate::fleet) fn report_waits(&mut self, now: Timestamp) -> v1::WaitsReport {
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

    /// Returns the latency histogram since the agent started, and the sum of all latencies in
    /// microseconds.
    pub fn latencies(&self) -> (Box<Latencies>, u64) {
        let mut sum = Box::new([0; BUCKETS]);
        let shards = self.backend.shards.iter();
        let micros = shards
            .map(|shard| shard.recorder.read_latency(&mut sum))
            .sum();
        (sum, micros)
    }
}
