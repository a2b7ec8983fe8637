//! The reading half of an agent's stream. Processes the agent's messages, and enforces limits on
//! their size and on the silence between them.

pub(super) mod ingest;

use std::{fmt, sync::Arc, time::Duration};

use fleet_rules::BackendName;
use futures_util::{Stream, TryStreamExt};
use rampmeter_api::{
    convert::{duration_up_to, words},
    v1::{self, connect_request::Message},
};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep_until, timeout_at},
};
use tonic::Status;

use self::ingest::Ingest;
use super::{
    StreamContext,
    grpc::{Inbound, REPORT_LIMIT},
    send_decisions,
};
use crate::{
    aggregation::evaluation_queue::TrialReport,
    grpc_errors,
    state::{
        hosts,
        sessions::{SILENCE, Session},
    },
};

/// The maximum stored length of an agent's reason for rejecting a configuration, in characters.
const CONFIG_ERROR_LIMIT: usize = 2000;

/// The maximum length of the lease ID in an agent's trial result, in bytes. The ID identifies the
/// permission to send that trial request. The control plane issues UUIDs, which are shorter than
/// this limit.
const LEASE_LIMIT: usize = 64;

/// The time in which a stream's waiting messages arrive after a stall, and the most that an agent sends if it
/// was stalled too.
const BACKLOG_WITHIN: Duration = Duration::from_millis(250);
const MAX_BACKLOG: usize = 32;

/// The reason why an agent's stream ended.
#[derive(Debug)]
pub(super) enum End {
    /// The agent disconnected deliberately.
    Goodbye,
    /// The connection closed without the agent announcing that it was disconnecting.
    Lost,
    /// The agent sent nothing for too long.
    Silent,
    /// The agent gave up while this process did not run.
    Stalled,
    /// The agent sent an invalid message.
    Refused(Status),
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Goodbye => f.write_str("goodbye"),
            Self::Lost => f.write_str("connection ended"),
            Self::Silent => write!(f, "silent for {} s", SILENCE.as_secs()),
            Self::Stalled => f.write_str("this replica was stalled"),
            Self::Refused(status) => write!(f, "rejected: {}", status.message()),
        }
    }
}

struct Reader<'a> {
    ctx: &'a Arc<StreamContext>,
    session: &'a Session,
    answers: mpsc::Sender<u64>,
    /// The channel for passing on the backup of control plane state that the agent sends. It is
    /// `None` after use, because each stream delivers at most one backup.
    backup: Option<oneshot::Sender<Box<v1::Backup>>>,
    ingest: Ingest,
}

/// Processes the agent's messages until the stream ends, and returns why it ended.
pub(super) async fn run(
    ctx: &Arc<StreamContext>,
    session: &Session,
    mut inbound: impl Stream<Item = Result<Inbound, Status>> + Unpin,
    answers: mpsc::Sender<u64>,
    backup: oneshot::Sender<Box<v1::Backup>>,
) -> End {
    let mut reader = Reader {
        ctx,
        session,
        answers,
        backup: Some(backup),
        ingest: Ingest::default(),
    };
    let mut last_message = Instant::now();
    // This timer detects an agent that has stopped sending. It is reset only when it fires, which
    // is cheaper than resetting it for every message.
    let silence = sleep_until(last_message + SILENCE);
    tokio::pin!(silence);
    let has_stalled_since = |heard| ctx.sessions.excuse_stall(ctx.clock.now()) > Some(heard);
    loop {
        let received = tokio::select! {
            biased;
            () = &mut silence => None,
            received = inbound.try_next() => Some(received),
        };
        let message = match received {
            Some(Err(status)) if status.code() == tonic::Code::InvalidArgument => {
                return End::Refused(status);
            }
            Some(Err(_) | Ok(None)) => return End::Lost,
            Some(Ok(message)) => message,
            None => None,
        };
        let mut backlog = Vec::new();
        if last_message.elapsed() >= SILENCE {
            if !has_stalled_since(last_message) {
                return End::Silent;
            }
            let Some(waiting) = read_backlog(&mut inbound).await else {
                return End::Stalled;
            };
            backlog = waiting;
        } else if message.is_none() {
            // End the stream if the control plane has decided to disconnect this agent. The
            // writing half normally does that, but it cannot if the agent has stopped reading.
            if !session.dismissed.borrow().is_empty() {
                return End::Lost;
            }
            silence.as_mut().reset(last_message + SILENCE);
            continue;
        }
        last_message = Instant::now();
        session.hear(ctx.clock.now());
        if let Some(end) = message
            .into_iter()
            .chain(backlog)
            .find_map(|message| reader.take_in(message))
        {
            return end;
        }
    }
}

/// Reads the messages that arrived while this process was stalled. Returns `None` if the agent has given up
/// on the stream meanwhile, because they are then out of date. An agent that is still there was stalled too.
async fn read_backlog(
    inbound: &mut (impl Stream<Item = Result<Inbound, Status>> + Unpin),
) -> Option<Vec<Inbound>> {
    let until = Instant::now() + BACKLOG_WITHIN;
    let mut backlog = Vec::new();
    while let Ok(received) = timeout_at(until, inbound.try_next()).await {
        backlog.push(received.ok()?.filter(|_| backlog.len() < MAX_BACKLOG)?);
    }
    Some(backlog)
}

impl Reader<'_> {
    fn take_in(&mut self, inbound: Inbound) -> Option<End> {
        let is_report = matches!(inbound.message, Some(Message::Report(_)));
        let has_figures =
            inbound.diversions.is_some() || inbound.usage.is_some() || !inbound.attempts.is_empty();
        if (is_report || has_figures) && inbound.size > REPORT_LIMIT {
            let size = inbound.size;
            let allowed = format!("the report has {size} bytes, but the limit is {REPORT_LIMIT}");
            return Some(End::Refused(grpc_errors::invalid("report", allowed)));
        }
        if let Some(report) = &inbound.diversions {
            self.ingest
                .diversions(self.ctx.as_ref(), self.session, report);
        }
        if let Some(report) = &inbound.usage {
            self.ctx
                .shared_resources
                .record(self.ctx.as_ref(), self.session, report);
        }
        self.attempts(inbound.attempts);
        if let Some(report) = inbound.write_regions {
            self.ctx.write_regions.record(self.session, *report);
        }
        if let Some(report) = &inbound.host {
            hosts::record(self.ctx.as_ref(), &self.session.who.agent, report);
        }
        if !inbound.received_backup.is_empty() {
            self.ctx.backups.note_received(&inbound.received_backup);
        }
        if let Some(backup) = inbound.backup
            && let Some(asked) = self.backup.take()
        {
            // Pass on the backup that the agent sent. The send fails if no task is waiting for the
            // backup, which is harmless.
            let _ = asked.send(backup);
        }
        match inbound.message {
            Some(Message::Report(report)) => {
                self.ingest
                    .report(self.ctx, self.session, &report, Some(&inbound.waits));
            }
            Some(Message::Acknowledge(ack)) => self.acknowledge(ack),
            Some(Message::TrialResult(result)) => self.trial(result),
            Some(Message::Heartbeat(beat)) => self.heartbeat(beat.nonce),
            Some(Message::Goodbye(_)) => return Some(End::Goodbye),
            Some(Message::Hello(_)) => {
                let again = "only the first message of a stream may be hello";
                return Some(End::Refused(grpc_errors::invalid("hello", again)));
            }
            // Ignore message types that only newer agents know.
            None => {}
        }
        None
    }

    fn attempts(&self, reports: Vec<v1::AttemptsReport>) {
        let (ctx, who) = (self.ctx, &self.session.who);
        if !reports.is_empty()
            && let Some(fleet) = ctx.config()
            && ctx
                .traffic
                .record(&fleet, (&who.agent, &who.pop), reports, ctx.clock.now())
        {
            ctx.shared_resources.hurry();
        }
    }

    fn acknowledge(&self, ack: v1::Acknowledge) {
        let mut reported = self.session.told();
        if ack.decisions_sequence > reported.acknowledged {
            // Leave an agent's first acknowledgement out of the metric of how quickly agents apply
            // decisions. It covers the initial full set of decisions, which includes changes made
            // before the agent connected.
            let snapshot = reported.acknowledged == 0;
            let lag = self.ctx.published.age(ack.decisions_sequence);
            let ago = ack.applied_ago.as_ref();
            let ago = ago.map_or(Ok(Duration::ZERO), |ago| {
                duration_up_to("applied_ago", Some(ago), SILENCE)
            });
            if let (Some(lag), Ok(ago), false) = (lag, ago, snapshot) {
                let lag = lag.saturating_sub(ago);
                self.ctx.metrics.convergence.observe(lag);
            }
            reported.acknowledge(ack.decisions_sequence);
        }
        reported.config_revision = ack.config_revision;
        let error: String = ack.config_error.chars().take(CONFIG_ERROR_LIMIT).collect();
        if !error.is_empty() && error != reported.config_error {
            let agent = &self.session.who.agent;
            tracing::warn!(%agent, %error, "an agent rejected the configuration");
        }
        reported.config_error = error;
    }

    fn trial(&self, result: v1::TrialResult) {
        let backend = BackendName::parse(&result.backend).map_err(|e| e.to_string());
        let outcome = words::trial_outcome(result.outcome).map_err(|e| e.to_string());
        let agent = &self.session.who.agent;
        match (backend, outcome) {
            (Ok(backend), Ok(outcome)) if result.lease_id.len() <= LEASE_LIMIT => {
                let answer = TrialReport {
                    backend,
                    lease: result.lease_id,
                    outcome,
                    slow: result.slow,
                };
                if !self.ctx.evaluation_queue.trial(answer) {
                    tracing::warn!(%agent, "dropped a trial result, because too many arrived at once");
                }
            }
            (Err(error), _) | (_, Err(error)) => {
                tracing::warn!(%agent, %error, "cannot decode a trial result");
            }
            (Ok(_), Ok(_)) => {
                tracing::warn!(%agent, "ignoring a trial result with a lease ID that this control plane did not issue");
            }
        }
    }

    /// Handles a heartbeat message from the agent. If the message is the response to this replica's
    /// heartbeat, only the round-trip time is updated. If it is the agent's own heartbeat, a
    /// response is queued.
    fn heartbeat(&self, nonce: u64) {
        if !self.session.pong(nonce) && nonce < send_decisions::OUR_NONCES {
            // Queue a response to the agent's heartbeat. A full channel is ignored, because an
            // earlier response is then still waiting to be sent.
            let _ = self.answers.try_send(nonce);
        }
    }
}
