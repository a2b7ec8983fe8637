//! The bounded, non-blocking queue of messages to the control plane. While the queue is full,
//! unsent counts stay with their backends and are reported later with their age.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::{
    BackendName, Timestamp,
    ids::ServiceName,
    reporting::{self, SteadyStateSchedule},
    traffic,
};
use prost::Message;
use rampmeter_api::v1::{self, connect_request::Message as Up};
use tokio::sync::mpsc;

use crate::{
    fleet::{
        backend_state::BackendState, report::MAX_REPORT_BYTES, service_state::ServiceState,
        stage::Stage,
    },
    health::findings::Findings,
};

/// The capacity of the queue to the control plane, in messages. It holds several seconds of
/// reports, even at the short interval that is used while a backend has problems.
pub const QUEUE: usize = 64;

/// The default interval between reports to the control plane while a backend is healthy. The
/// control plane's `Welcome` message can set a different interval.
pub const CALM: Duration = reporting::CALM;
/// The default interval between reports to the control plane while a backend has problems. Healthy
/// backends use the longer [`CALM`].
pub const HOT: Duration = reporting::HOT;

/// An upper bound, in bytes, on one backend's or service's entry in a report. The largest backend
/// entry has 500 time slots of outcomes, 300 concurrency samples and a full latency histogram. The
/// largest service entry has the quota usage of 256 clients. The size of a backend's rows by endpoint
/// and route is only estimated, so it counts twice.
const LARGEST_PART: usize = 48 * 1024 + 2 * traffic::MAX_BYTES;

/// If a report has more backends than this, their rows without faults get a smaller budget in proportion, down
/// to `LEAST_ROW_SHARE`. Each row then covers a longer time.
const FEW_BACKENDS: f64 = 100.0;
const LEAST_ROW_SHARE: f64 = 0.25;

/// The sending side of an established stream to the control plane.
#[derive(Debug)]
pub struct Link {
    /// The queue of messages to the control plane.
    up: mpsc::Sender<v1::ConnectRequest>,
    /// Sequence number of the last report.
    sequence: u64,
    /// The interval between reports to the control plane while a backend is healthy.
    pub calm: Duration,
    /// The shorter report interval that is used while a backend has problems.
    pub hot: Duration,
    /// When the last report was sent.
    pub(crate) told: Timestamp,
    /// The shared schedule on which all healthy backends and services are reported, so that their
    /// reports fit into one message.
    pub(crate) steady_schedule: SteadyStateSchedule,
}

/// A backend or service for which a report is due.
#[derive(Debug)]
pub(crate) enum Due {
    Backend(BackendName),
    Service(ServiceName),
}

/// References to the backend, service and rollout state from which reports to the control plane are
/// built.
#[derive(Debug)]
pub(crate) struct Sources<'a> {
    pub(crate) backends: &'a mut BTreeMap<BackendName, Box<BackendState>>,
    pub(crate) services: &'a mut BTreeMap<ServiceName, Box<ServiceState>>,
    pub(super) stage: &'a Stage,
}

/// The number and total size of the reports that one call queued for the control plane.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sent {
    /// The number of reports that were queued for the control plane.
    pub reports: u64,
    /// The total size of the reports, in bytes.
    pub bytes: u64,
}

impl Link {
    /// Creates the sending side of a stream to the control plane, using `up`, a queue of [`QUEUE`]
    /// messages. `calm` is the normal report interval, and `hot` is the shorter one for backends
    /// with problems.
    pub fn new(up: mpsc::Sender<v1::ConnectRequest>, calm: Duration, hot: Duration) -> Self {
        Self {
            up,
            sequence: 0,
            calm,
            hot,
            told: Timestamp::default(),
            steady_schedule: SteadyStateSchedule::default(),
        }
    }

    /// Queues the result of a recovery trial request for the control plane. Returns `false` if the
    /// outgoing queue is full.
    pub fn trial_result(&self, result: &v1::TrialResult) -> bool {
        self.send(v1::ConnectRequest::from(Up::TrialResult(result.clone())))
    }

    pub(super) fn has_room(&self) -> bool {
        self.up.try_reserve().is_ok()
    }

    /// Queues a message, and returns `false` if the queue is full or closed.
    fn send(&self, message: v1::ConnectRequest) -> bool {
        self.up.try_send(message).is_ok()
    }

    /// Queues a usage report, or drops it if the queue is full.
    pub(super) fn usage(&self, report: v1::UsageReport) {
        let message = v1::ConnectRequest {
            usage: Some(report),
            ..Default::default()
        };
        self.send(message);
    }

    /// Queues a report on write regions, and returns `false` if the queue is full.
    pub(super) fn write_regions(&self, report: v1::WriteRegionsReport) -> bool {
        let message = v1::ConnectRequest {
            write_regions: Some(Box::new(report)),
            ..Default::default()
        };
        self.send(message)
    }

    /// Queues a sample of one backend's outcomes. It is dropped if the queue is full.
    pub(super) fn traced(&self, report: v1::AttemptsReport) {
        self.rows(vec![report]);
    }

    /// Queues the groups of the requests that may crash endpoints of the backend `name`.
    pub(super) fn suspects(&self, name: &BackendName, groups: Vec<u32>) {
        let report = v1::AttemptsReport {
            backend: name.to_string(),
            suspects: groups,
            ..Default::default()
        };
        self.rows(vec![report]);
    }

    /// Queues `reports` in a message of their own, or drops them if the queue is full.
    pub(super) fn rows(&self, reports: Vec<v1::AttemptsReport>) {
        if !reports.is_empty() {
            let message = v1::ConnectRequest {
                attempts: reports,
                ..Default::default()
            };
            self.send(message);
        }
    }

    /// Queues reports to the control plane for the backends and services in `due`, split over as
    /// many messages as needed. Stops early if the outgoing queue is full.
    pub(crate) fn report(
        &mut self,
        due: Vec<Due>,
        sources: &mut Sources<'_>,
        now: Timestamp,
    ) -> Sent {
        let mut sent = Sent::default();
        let backends = due.iter().filter(|one| matches!(one, Due::Backend(_)));
        let row_share = (FEW_BACKENDS / backends.count() as f64).clamp(LEAST_ROW_SHARE, 1.0);
        let pace = (self.calm, self.hot, row_share);
        let mut due = due.into_iter().peekable();
        while due.peek().is_some() && self.has_room() {
            self.sequence += 1;
            let mut report = v1::Report {
                sequence: self.sequence,
                ..v1::Report::default()
            };
            let mut message = v1::ConnectRequest::default();
            let mut bytes = 0;
            while bytes < MAX_REPORT_BYTES - LARGEST_PART
                && let Some(due) = due.next()
            {
                bytes += sources.add(&due, &mut report, &mut message, now, pace);
            }
            sent.reports += 1;
            message.message = Some(Up::Report(report));
            sent.bytes += message.encoded_len() as u64;
            self.send(message);
            self.told = now;
        }
        sent
    }

    /// Queues the due rows by endpoint and route that no report has carried. A failed attempt is not
    /// in any report if its retry succeeded, and an idle backend has no reports.
    pub(super) fn attempts(
        &self,
        names: &[BackendName],
        sources: &mut Sources<'_>,
        now: Timestamp,
    ) -> Sent {
        let mut sent = Sent::default();
        let mut names = names.iter().peekable();
        while names.peek().is_some() && self.has_room() {
            let mut message = v1::ConnectRequest::default();
            let mut bytes = 0;
            while bytes < MAX_REPORT_BYTES - LARGEST_PART
                && let Some(name) = names.next()
            {
                let state = sources.backends.get_mut(name);
                let rows = state.and_then(|state| state.report_attempts(now, self.hot, 0));
                let rows = rows.filter(|_| !sources.stage.isolates(name.service()));
                bytes += rows.as_ref().map_or(0, Message::encoded_len);
                message.attempts.extend(rows);
            }
            if bytes > 0 {
                sent.bytes += message.encoded_len() as u64;
                self.send(message);
            }
        }
        sent
    }
}

impl Sources<'_> {
    /// Adds one backend's or service's entry to a report and to the message that will carry the
    /// report. Returns the entry's size in bytes.
    fn add(
        &mut self,
        due: &Due,
        report: &mut v1::Report,
        message: &mut v1::ConnectRequest,
        now: Timestamp,
        (calm, hot, row_share): (Duration, Duration, f64),
    ) -> usize {
        match due {
            Due::Backend(name) => {
                let Some(backend_state) = self.backends.get_mut(name) else {
                    return 0;
                };
                let part = backend_state.report(now, calm);
                let its_waits = backend_state.report_waits(now);
                let mut bytes = part.encoded_len() + its_waits.encoded_len();
                let beside = (bytes as f64 * row_share) as usize;
                let rows = backend_state.report_attempts(now, hot, beside);
                if self.stage.isolates(name.service()) {
                    return 0;
                }
                bytes += rows.as_ref().map_or(0, Message::encoded_len);
                report.backends.push(part);
                message.waits.push(its_waits);
                message.attempts.extend(rows);
                bytes
            }
            Due::Service(name) => {
                let Some(service_state) = self.services.get_mut(name) else {
                    return 0;
                };
                let part = service_state.report(now);
                report.covers_ms = report
                    .covers_ms
                    .max(service_state.covered().as_millis() as u32);
                let bytes = part.encoded_len();
                report.services.push(part);
                bytes
            }
        }
    }
}

impl Link {
    /// Reports health check results if they are due. Results that do not fit into the queue are
    /// dropped, because the next health check follows soon.
    pub(super) fn probes(
        &mut self,
        findings: &mut Findings,
        stage: &Stage,
        now: Timestamp,
    ) -> Sent {
        let mut sent = Sent::default();
        for mut report in findings.reports(now, self.calm) {
            report.probes.retain(|probe| {
                !stage.isolates(probe.backend.split('/').next().unwrap_or_default())
            });
            self.sequence += 1;
            report.sequence = self.sequence;
            let bytes = report.encoded_len() as u64;
            if self.send(v1::ConnectRequest::from(Up::Report(report))) {
                sent.reports += 1;
                sent.bytes += bytes;
            }
        }
        sent
    }
}

/// The status of the stream to the control plane, as shown in `/state` and metrics.
#[derive(Debug, Clone, Default)]
pub struct LinkStatus {
    /// The current stream, if the agent is connected.
    pub connected: Option<Connected>,
    /// Why the last stream closed or could not be established.
    pub last_error: Option<String>,
    /// The number of streams established since the agent started.
    pub streams: u64,
    /// Whether the control plane cannot reach its store.
    pub store_unavailable: bool,
    /// The number of reports sent since the agent started.
    pub reports: u64,
    /// The total size of the reports sent, in bytes.
    pub report_bytes: u64,
}

/// The details of an established stream to the control plane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Connected {
    /// The control plane's address.
    pub address: String,
    /// The name of the control plane replica that this agent is connected to.
    pub replica: String,
    /// Start of the connection, in Unix milliseconds.
    pub since_unix_ms: u64,
}
