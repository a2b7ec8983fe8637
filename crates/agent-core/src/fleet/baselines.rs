//! Learns each backend's normal latency from the responses of all cores, and exchanges it with the
//! control plane.
//!
//! A report carries a small random sample of responses, and the control plane responds with the
//! fleet's baselines if they have changed. A backend's first request causes a report at once, so
//! that the baselines arrive before that request can be overdue.

use std::time::Duration;

use fleet_rules::{
    PopId, Timestamp,
    latency::{Learner, Response},
};
use prost::Message;
use rampmeter_api::v1;

use crate::{
    admit::{
        backend::SharedState,
        counts::recorder::Tally,
        latency::{long_polls::PollAverages, request_class::SPREAD},
        samples::Sample,
    },
    fleet::{backend_state::BackendState, control::Control},
};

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
    /// Learns from the samples of all cores, and publishes the result to them.
    pub(super) fn learn(&mut self, shared: &SharedState, samples: &[Sample], now: Timestamp) {
        self.long_polls.learn(shared, samples, now);
        let (typed, factor) = shared.slow_calls();
        for sample in samples {
            let Some(took) = sample.took else {
                continue;
            };
            let keys = sample.class.keys(sample.route, sample.method);
            // A fixed threshold says nothing about what is normal.
            let is_slow = typed.is_none() && sample.seen.counts.slow > 0;
            let response = Response::new(keys, took, is_slow);
            self.learner.add(&response, factor, sample.at);
            self.keep(response, now);
        }
        if now >= self.publish_from {
            self.publish(shared, now);
        }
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
            for name in &self.agenda.awake {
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
