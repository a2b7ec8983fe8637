//! Tells agents to send a slow backend's reads to other regions.
//!
//! Every replica evaluates the whole fleet's outcomes and tells its own agents. Nothing is stored: an
//! instruction that a replica no longer repeats expires.

use std::time::Duration;

use breaker_core::{BackendName, Timestamp};
use rampmeter_api::{convert::duration, v1};

use crate::state::StateContext;

/// The interval at which the instruction is sent again, and how long it applies without that.
const REPEATED_EVERY: Duration = Duration::from_secs(3);
const VALID_FOR: Duration = Duration::from_secs(10);

/// What this replica's agents were last told about one backend's reads.
#[derive(Debug, Default)]
pub(super) struct MovedReads {
    /// When the agents were last told to move them, or `None` if the reads do not move.
    sent_at: Option<Timestamp>,
}

impl MovedReads {
    /// Sends the instruction if it has changed or is due again. `staying` is the share of the reads
    /// that stays, or `None` if none should move.
    pub(super) fn tell(
        &mut self,
        ctx: &dyn StateContext,
        name: &BackendName,
        staying: Option<f64>,
        now: Timestamp,
    ) {
        match (self.sent_at, staying) {
            (None, None) => return,
            (Some(at), Some(_)) if now.since(at) < REPEATED_EVERY => return,
            (Some(_), Some(_)) => {}
            (None, Some(_)) => {
                tracing::info!(backend = %name, "reads go to other regions first, because the backend is slow");
            }
            (Some(_), None) => {
                tracing::info!(backend = %name, "reads no longer avoid the backend for being slow");
            }
        }
        self.sent_at = staying.map(|_| now);
        let mut message = v1::MovedReads::default();
        message.backend = name.to_string();
        message.valid_for = staying.map(|_| duration(VALID_FOR));
        message.staying = staying.unwrap_or_default() as f32;
        for session in ctx.sessions().connected() {
            session.allowances.put_moved_reads(message.clone());
        }
    }
}
