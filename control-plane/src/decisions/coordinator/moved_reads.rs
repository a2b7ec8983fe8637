//! Tells agents to send a slow backend's reads to other regions.
//!
//! Every replica evaluates the whole fleet's outcomes and tells its own agents. Nothing is stored: an
//! instruction that a replica no longer repeats expires.

use std::time::Duration;

use fleet_rules::{BackendName, Timestamp, controller::Avoidance};
use rampmeter_api::{convert::duration, v1};

use crate::state::StateContext;

/// The interval at which the instruction is sent again, and how long it applies without that.
const REPEATED_EVERY: Duration = Duration::from_secs(3);
const VALID_FOR: Duration = Duration::from_secs(10);

/// What this replica's agents were last told about one backend's reads.
#[derive(Debug, Default)]
pub(super) struct MovedReads {
    /// When the instruction was last sent, or `None` if the reads do not move.
    sent: Option<Timestamp>,
}

impl MovedReads {
    /// Sends `avoidance`, or its end, if it has changed or is due again.
    pub(super) fn tell(
        &mut self,
        ctx: &StateContext,
        name: &BackendName,
        avoidance: Option<Avoidance>,
        now: Timestamp,
    ) {
        if avoidance.is_some() != self.sent.is_some() {
            let news = match avoidance {
                Some(_) => "reads go to other regions first, because the backend is slow",
                None => "reads no longer avoid the backend for being slow",
            };
            tracing::info!(backend = %name, "{news}");
        } else if self.sent.is_none_or(|at| now.since(at) < REPEATED_EVERY) {
            return;
        }
        self.sent = avoidance.map(|_| now);
        let mut message = v1::MovedReads {
            backend: name.to_string(),
            ..Default::default()
        };
        if let Some(avoidance) = avoidance {
            message.valid_for = Some(duration(VALID_FOR));
            message.staying = avoidance.staying as f32;
        }
        for session in ctx.sessions.connected() {
            session.allowances.put_moved_reads(message.clone());
        }
    }
}
