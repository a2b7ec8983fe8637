//! The queue towards the control plane: bounded, and never blocking. When it is full, unsent
//! counts stay with their backends and age.

use std::{collections::BTreeMap, time::Duration};

use breaker_core::{
    BackendName, Timestamp,
    ids::ServiceName,
    reporting::{self, CalmRound},
};
use prost::Message;
use rampmeter_api::{
    AgentMessage,
    v1::{self, connect_request::Message as Up},
};
use tokio::sync::mpsc;

use crate::{
    fleet::{
        backend_state::BackendState, report::MAX_REPORT_BYTES, service_state::ServiceState,
        stage::Stage,
    },
    health::findings::Findings,
};

/// Length of the queue: several seconds of reports at the hot rate.
pub const QUEUE: usize = 64;

/// Report rates when Welcome names none.
pub const CALM: Duration = reporting::CALM;
/// See [`CALM`].
pub const HOT: Duration = reporting::HOT;

/// Largest part of a report: a backend's 500 slots, 300 steps and full histogram, or a service's 256
/// quotas.
const LARGEST_PART: usize = 48 * 1024;

/// A stream that is up.
#[derive(Debug)]
pub struct Link {
    /// Towards the control plane.
    up: Outbox,
    /// Sequence number of the last report.
    sequence: u64,
    /// Calm report interval.
    pub calm: Duration,
    /// Hot report interval.
    pub hot: Duration,
    /// When the last report was sent.
    pub(crate) told: Timestamp,
    /// When calm backends and services report next, all together.
    pub(crate) calm_round: CalmRound,
}

/// The queue's sending end.
#[derive(Debug)]
enum Outbox {
    Messages(mpsc::Sender<AgentMessage>),
    /// It takes only what the first releases sent.
    Requests(mpsc::Sender<v1::ConnectRequest>),
}

impl Outbox {
    fn has_room(&self) -> bool {
        match self {
            Self::Messages(up) => up.try_reserve().is_ok(),
            Self::Requests(up) => up.try_reserve().is_ok(),
        }
    }

    /// Returns whether there was room.
    fn send(&self, message: AgentMessage) -> bool {
        match self {
            Self::Messages(up) => up.try_send(message).is_ok(),
            Self::Requests(up) => {
                let message = message.message;
                up.try_send(v1::ConnectRequest { message }).is_ok()
            }
        }
    }
}

/// A backend or service with a report due.
#[derive(Debug)]
pub(crate) enum Due {
    Backend(BackendName),
    Service(ServiceName),
}

/// Where reports come from.
#[derive(Debug)]
pub(crate) struct Sources<'a> {
    pub(crate) backends: &'a mut BTreeMap<BackendName, Box<BackendState>>,
    pub(crate) services: &'a mut BTreeMap<ServiceName, Box<ServiceState>>,
    pub(super) stage: &'a Stage,
}

/// Messages that were queued.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sent {
    /// Reports.
    pub reports: u64,
    /// Their size.
    pub bytes: u64,
}

impl Link {
    /// A link over a queue of [`QUEUE`] messages.
    pub fn new(up: mpsc::Sender<v1::ConnectRequest>, calm: Duration, hot: Duration) -> Self {
        Self::over(Outbox::Requests(up), calm, hot)
    }

    /// The same for messages with all their fields.
    pub(super) fn of_messages(
        up: mpsc::Sender<AgentMessage>,
        calm: Duration,
        hot: Duration,
    ) -> Self {
        Self::over(Outbox::Messages(up), calm, hot)
    }

    fn over(up: Outbox, calm: Duration, hot: Duration) -> Self {
        Self {
            up,
            sequence: 0,
            calm,
            hot,
            told: Timestamp::default(),
            calm_round: CalmRound::default(),
        }
    }

    /// Queues a trial's result, if there is room.
    pub fn trial_result(&self, result: &v1::TrialResult) -> bool {
        self.up.send(wrap(Up::TrialResult(result.clone())))
    }

    pub(super) fn has_room(&self) -> bool {
        self.up.has_room()
    }

    /// Queues a report of usage, if there is room.
    pub(super) fn usage(&self, report: v1::UsageReport) {
        let mut message = AgentMessage::default();
        message.usage = Some(report);
        self.up.send(message);
    }

    /// Reports on all of `due` in one or more messages, while there is room.
    pub(crate) fn report(
        &mut self,
        due: Vec<Due>,
        sources: &mut Sources<'_>,
        now: Timestamp,
    ) -> Sent {
        let mut sent = Sent::default();
        let mut due = due.into_iter().peekable();
        while due.peek().is_some() && self.up.has_room() {
            self.sequence += 1;
            let mut report = v1::Report {
                sequence: self.sequence,
                ..v1::Report::default()
            };
            let (mut waits, mut bytes) = (Vec::new(), 0);
            while bytes < MAX_REPORT_BYTES - LARGEST_PART
                && let Some(due) = due.next()
            {
                bytes += sources.add(&due, &mut report, &mut waits, now, self.calm);
            }
            sent.reports += 1;
            let mut message = wrap(Up::Report(report));
            message.waits = waits;
            sent.bytes += message.encoded_len() as u64;
            self.up.send(message);
            self.told = now;
        }
        sent
    }
}

impl Sources<'_> {
    /// Adds one part to a report and returns its size.
    fn add(
        &mut self,
        due: &Due,
        report: &mut v1::Report,
        waits: &mut Vec<v1::WaitsReport>,
        now: Timestamp,
        calm: Duration,
    ) -> usize {
        match due {
            Due::Backend(name) => {
                let Some(backend_state) = self.backends.get_mut(name) else {
                    return 0;
                };
                let (part, its_waits) = (
                    backend_state.report(now, calm),
                    backend_state.report_waits(now),
                );
                if self.stage.isolates(name.service()) {
                    return 0;
                }
                let bytes = part.encoded_len() + its_waits.encoded_len();
                report.backends.push(part);
                waits.push(its_waits);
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
    /// Reports findings of health checks if due. Findings without room are dropped, as the next
    /// probe follows soon.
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
            if self.up.send(wrap(Up::Report(report))) {
                sent.reports += 1;
                sent.bytes += bytes;
            }
        }
        sent
    }
}

/// Wraps a message for the wire.
pub(crate) fn wrap(message: Up) -> AgentMessage {
    let message = Some(message);
    v1::ConnectRequest { message }.into()
}

/// The stream's state for `/state` and metrics.
#[derive(Debug, Clone, Default)]
pub struct LinkStatus {
    /// The stream that is up.
    pub connected: Option<Connected>,
    /// Why the last one ended, or could not be made.
    pub last_error: Option<String>,
    /// Streams that were welcomed since the start.
    pub streams: u64,
    /// The control plane cannot reach its store.
    pub store_unavailable: bool,
    /// Reports sent since the start.
    pub reports: u64,
    /// Their size in bytes.
    pub report_bytes: u64,
}

/// A stream that is up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Connected {
    /// The control plane's address.
    pub address: String,
    /// The replica's name.
    pub replica: String,
    /// Start of the connection, in Unix milliseconds.
    pub since_unix_ms: u64,
}
