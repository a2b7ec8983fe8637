//! The reading half: takes in an agent's messages, within bounds.

use std::{fmt, sync::Arc, time::Duration};

use breaker_core::BackendName;
use futures_util::{Stream, TryStreamExt};
use rampmeter_api::{
    convert::{duration_up_to, words},
    v1::{self, connect_request::Message},
};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep_until},
};
use tonic::Status;

use crate::{
    agents::{
        SILENCE, Session, hosts,
        wire::{Inbound, REPORT_LIMIT},
    },
    ingest::Ingest,
    plane::{Plane, TrialAnswer},
    status,
};

/// Longest reason of a refused configuration that is kept.
const CONFIG_ERROR_LIMIT: usize = 2000;

/// Longest lease id: ours are UUIDs.
const LEASE_LIMIT: usize = 64;

/// How a stream ended.
#[derive(Debug)]
pub(super) enum End {
    /// The agent went away on purpose.
    Goodbye,
    /// The connection ended.
    Lost,
    /// It sent nothing for too long.
    Silent,
    /// It sent an invalid message.
    Refused(Status),
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Goodbye => f.write_str("goodbye"),
            Self::Lost => f.write_str("connection ended"),
            Self::Silent => write!(f, "silent for {} s", SILENCE.as_secs()),
            Self::Refused(status) => write!(f, "refused: {}", status.message()),
        }
    }
}

struct Reader<'a> {
    plane: &'a Arc<Plane>,
    session: &'a Session,
    answers: mpsc::Sender<u64>,
    /// A stream hands in one backup at most.
    backup: Option<oneshot::Sender<Box<v1::Backup>>>,
    ingest: Ingest,
}

/// Reads until the stream ends.
pub(super) async fn run(
    plane: &Arc<Plane>,
    session: &Session,
    mut inbound: impl Stream<Item = Result<Inbound, Status>> + Unpin,
    answers: mpsc::Sender<u64>,
    backup: oneshot::Sender<Box<v1::Backup>>,
) -> End {
    let mut reader = Reader {
        plane,
        session,
        answers,
        backup: Some(backup),
        ingest: Ingest::default(),
    };
    let mut last_message = Instant::now();
    // Set again when it fires, which is cheaper than with each message.
    let silence = sleep_until(last_message + SILENCE);
    tokio::pin!(silence);
    loop {
        let received = tokio::select! {
            biased;
            () = &mut silence => {
                if last_message.elapsed() >= SILENCE {
                    return End::Silent;
                }
                // The writing half cannot end the stream of an agent that does not read.
                if !session.dismissed.borrow().is_empty() {
                    return End::Lost;
                }
                silence.as_mut().reset(last_message + SILENCE);
                continue;
            }
            received = inbound.try_next() => received,
        };
        let message = match received {
            Err(status) if status.code() == tonic::Code::InvalidArgument => {
                return End::Refused(status);
            }
            Err(_) | Ok(None) => return End::Lost,
            Ok(Some(message)) => message,
        };
        if std::mem::replace(&mut last_message, Instant::now()).elapsed() >= SILENCE {
            // This process was stalled, so the message is old.
            return End::Silent;
        }
        session.hear(plane.clock.now());
        if let Some(end) = reader.take_in(message) {
            return end;
        }
    }
}

impl Reader<'_> {
    fn take_in(&mut self, inbound: Inbound) -> Option<End> {
        let is_report = matches!(inbound.message, Some(Message::Report(_)));
        let has_figures = inbound.diversions.is_some() || inbound.usage.is_some();
        if (is_report || has_figures) && inbound.size > REPORT_LIMIT {
            let size = inbound.size;
            let allowed = format!("a report has {size} bytes: allowed are {REPORT_LIMIT}");
            return Some(End::Refused(status::invalid("report", allowed)));
        }
        if let Some(report) = &inbound.diversions {
            self.ingest.diversions(self.plane, self.session, report);
        }
        if let Some(report) = &inbound.usage {
            self.plane.usage.record(self.plane, self.session, report);
        }
        if let Some(report) = &inbound.host {
            hosts::record(self.plane, &self.session.who.agent, report);
        }
        if let Some(backup) = inbound.backup
            && let Some(asked) = self.backup.take()
        {
            // Nobody may wait for it.
            let _ = asked.send(backup);
        }
        match inbound.message {
            Some(Message::Report(report)) => {
                self.ingest
                    .report(self.plane, self.session, &report, Some(&inbound.waits));
            }
            Some(Message::Acknowledge(ack)) => self.acknowledge(ack),
            Some(Message::TrialResult(result)) => self.trial(result),
            Some(Message::Heartbeat(beat)) => self.heartbeat(beat.nonce),
            Some(Message::Goodbye(_)) => return Some(End::Goodbye),
            Some(Message::Hello(_)) => {
                let again = "only the first message of a stream may be hello";
                return Some(End::Refused(status::invalid("hello", again)));
            }
            // A newer agent's message.
            None => {}
        }
        None
    }

    fn acknowledge(&self, ack: v1::Acknowledge) {
        let mut reported = self.session.told();
        if ack.decisions_sequence > reported.acknowledged {
            // The snapshot includes changes older than the stream.
            let snapshot = reported.acknowledged == 0;
            let lag = self.plane.table.age(ack.decisions_sequence);
            let ago = ack.applied_ago.as_ref();
            let ago = ago.map_or(Ok(Duration::ZERO), |ago| {
                duration_up_to("applied_ago", Some(ago), SILENCE)
            });
            if let (Some(lag), Ok(ago), false) = (lag, ago, snapshot) {
                let lag = lag.saturating_sub(ago);
                self.plane.metrics.convergence.observe(lag);
            }
            reported.acknowledge(ack.decisions_sequence);
        }
        reported.config_revision = ack.config_revision;
        let error: String = ack.config_error.chars().take(CONFIG_ERROR_LIMIT).collect();
        if !error.is_empty() && error != reported.config_error {
            let agent = &self.session.who.agent;
            tracing::warn!(%agent, %error, "an agent refuses the configuration");
        }
        reported.config_error = error;
    }

    fn trial(&self, result: v1::TrialResult) {
        let backend = BackendName::parse(&result.backend).map_err(|e| e.to_string());
        let outcome = words::trial_outcome(result.outcome).map_err(|e| e.to_string());
        let agent = &self.session.who.agent;
        match (backend, outcome) {
            (Ok(backend), Ok(outcome)) if result.lease_id.len() <= LEASE_LIMIT => {
                let answer = TrialAnswer {
                    backend,
                    lease: result.lease_id,
                    outcome,
                    slow: result.slow,
                };
                if !self.plane.mailbox.trial(answer) {
                    tracing::warn!(%agent, "too many trial results at once; one is dropped");
                }
            }
            (Err(error), _) | (_, Err(error)) => {
                tracing::warn!(%agent, %error, "a trial result cannot be read");
            }
            (Ok(_), Ok(_)) => tracing::warn!(%agent, "a trial result names no lease of ours"),
        }
    }

    /// Answers a heartbeat of the agent's own; an answer to ours is the round
    /// trip.
    fn heartbeat(&self, nonce: u64) {
        if !self.session.pong(nonce) && nonce < super::writing::OUR_NONCES {
            // Full: the answer before this one is still on its way.
            let _ = self.answers.try_send(nonce);
        }
    }
}
