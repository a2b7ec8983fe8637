//! Merges the samples of all cores, and hands them to everything that learns from them.

use std::{collections::BTreeMap, sync::atomic::Ordering::Relaxed, time::Duration};

use fleet_rules::{Seen, Timestamp, traffic::Subject};
use rampmeter_api::{convert::attempts, v1};

use super::BackendState;
use crate::{
    admit::{outliers::samples::OutcomeSample, samples::Sample},
    clock,
};

/// The time without samples after which a backend's buffers are freed. An agent may have thousands
/// of backends, most of which are idle.
const RELEASED_AFTER: Duration = Duration::from_secs(10);

/// The background task's buffers, which are reused so that neither it nor the cores allocate.
#[derive(Debug, Default)]
pub(super) struct Buffers {
    merged: Vec<Sample>,
    /// An empty buffer, which the next core gets in exchange for its own.
    spare: Vec<Sample>,
    /// When there last were samples, or `None` if the buffers are freed.
    used: Option<Timestamp>,
}

impl BackendState {
    /// Collects the samples of all cores and learns from them. Returns whether there were any.
    pub(super) fn drain_samples(&mut self, now: Timestamp) -> bool {
        let mut buffers = std::mem::take(&mut self.buffers);
        for shard in &self.backend.shards {
            shard.samples.take(&mut buffers.spare);
            buffers.merged.append(&mut buffers.spare);
        }
        let has_samples = !buffers.merged.is_empty();
        if has_samples {
            buffers.merged.sort_by_key(|sample| sample.at);
            self.learn(&buffers.merged, now);
            buffers.merged.clear();
            buffers.used = Some(now);
        }
        if buffers
            .used
            .is_some_and(|at| now.since(at) >= RELEASED_AFTER)
        {
            let shards = self.backend.shards.iter();
            shards.for_each(|shard| shard.samples.release());
        } else {
            self.buffers = buffers;
        }
        has_samples
    }

    /// Hands the samples of all cores, oldest first, to each learner.
    fn learn(&mut self, samples: &[Sample], now: Timestamp) {
        self.collect_rows(samples);
        let attempts = samples.iter().filter_map(|sample| sample.attempt.as_ref());
        self.backend.shared.queue.spent(attempts.clone());
        let in_flight = self.waiting().into();
        self.judge
            .learn(&self.backend.shared, attempts, in_flight, now);
        let may_queue = self.limit.as_ref().is_some_and(|limit| limit.is_hot());
        let timings = (self.baselines).learn(&self.backend.shared, samples, may_queue, now);
        if let Some(limit) = &mut self.limit {
            limit.timings += timings;
        }
        if self.backend.shared.failing.load(Relaxed) {
            self.trace_failures(samples, now);
        }
        let served = self.backend.shared.served.load();
        let mut served = served.lock();
        self.kinds
            .add(samples, (&self.backend.shared.moved, &served), now);
        served.add(samples);
    }

    fn collect_rows(&mut self, samples: &[Sample]) {
        for sample in samples {
            if let Some(attempt) = &sample.attempt {
                self.unreported.add(attempt, sample.weight);
            }
        }
    }

    /// Counts the outcomes by URL, client and group while requests are failing.
    fn trace_failures(&mut self, samples: &[Sample], now: Timestamp) {
        let served = self.backend.shared.served.load();
        let served = served.lock();
        let part = |by, hash| served.part(by, hash);
        for sample in samples.iter().filter(|one| one.seen != Seen::default()) {
            let outcome = OutcomeSample {
                url: sample.class.url,
                caller: sample.client,
                seen: sample.seen,
            };
            self.blame.count(&outcome, now, &part);
            self.blame.endpoints.add(sample, now);
            if sample.has_response && !served.is_familiar(&sample.class) {
                self.blame.count_unfamiliar(sample.seen, now, &part);
            }
            self.blame
                .count_groups(sample.groups(), sample.seen, now, &part);
        }
    }

    /// Builds the report of the rows by endpoint and route that are due, if any. `beside` is the
    /// size of the backend's other statistics in the same message.
    pub(in crate::fleet) fn report_attempts(
        &mut self,
        now: Timestamp,
        hot: Duration,
        beside: usize,
    ) -> Option<v1::AttemptsReport> {
        if self.pending.is_prompt(now) {
            self.unreported.asked(now);
        }
        let urgent = self.unreported.is_urgent(now, hot) || self.unreported.is_answering(now);
        let mut rows = self.unreported.take(now, hot, beside);
        if rows.is_empty() {
            return None;
        }
        let addresses = &self.backend.shared.addresses;
        let (targets, time) = (addresses.targets(), addresses.since_start(clock::instant()));
        let targets = targets
            .iter()
            .map(|target| (Subject::Endpoint(target.salt().bits()), target));
        let targets = BTreeMap::from_iter(targets);
        let mut new_endpoints = Vec::new();
        for row in &mut rows {
            let target = targets.get(&row.subject);
            row.address = target.and_then(|target| target.address);
            new_endpoints.extend(
                target
                    .filter(|target| target.is_new(time))
                    .map(|target| target.salt().bits()),
            );
        }
        let mut report = attempts::report(self.backend.name.as_str(), &rows, urgent, now)?;
        report.new_endpoints = new_endpoints;
        Some(report)
    }
}

#[cfg(test)]
mod tests;
