//! Delays the response to a change until an agent has its backup. With the memory store, that backup is
//! the only copy that survives a restart of the control plane.

use std::{sync::Arc, time::Duration};

use fleet_config::features;
use rampmeter_api::v1;
use tokio::time::timeout;

use super::{Backups, KNOWN, State, make};
use crate::{recovery::RecoveryContext, state::sessions::Session};

/// The lowest feature level at which an agent confirms backups.
const RECEIPT_LEVEL: usize = 9;

/// How long a change waits for an agent to confirm its backup.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(2);

impl State {
    /// Gives a new backup the next number, unless it equals the previous one.
    pub(super) fn number(&mut self, backup: &v1::Backup) {
        let (last, digest) = self.made.front().cloned().unwrap_or_default();
        if digest != backup.digest {
            self.made.truncate(KNOWN - 1);
            self.made.push_front((last + 1, backup.digest.clone()));
        }
    }
}

impl Backups {
    /// Records that an agent has the backup with this digest.
    pub(crate) fn note_received(&self, digest: &[u8]) {
        let state = self.state.lock();
        if let Some((number, _)) = state.made.iter().find(|(_, made)| made == digest) {
            self.received.send_if_modified(|newest| {
                let is_newer = *number > *newest;
                *newest = (*newest).max(*number);
                is_newer
            });
        }
    }
}

/// Sends the current decisions to the agents, and returns whether one of them confirms in time.
pub(crate) async fn secure(ctx: &RecoveryContext) -> bool {
    let backups = &ctx.backups;
    if backups.newest.receiver_count() == 0 {
        return false;
    }
    let mut received = backups.received.subscribe();
    let confirmed = async {
        // A replica that has just started makes its first backup once it knows its fleet.
        backups
            .newest
            .subscribe()
            .wait_for(Option::is_some)
            .await
            .ok()?;
        make(ctx);
        let needed = {
            let state = backups.state.lock();
            state.made.front().filter(|_| state.left_out.is_empty())?.0
        };
        // During a rolling upgrade, no agent may be able to confirm yet.
        let confirms =
            |session: &Arc<Session>| features::level_of(&session.who.version) >= RECEIPT_LEVEL;
        if !ctx.sessions.connected().iter().any(confirms) {
            return Some(());
        }
        received
            .wait_for(|newest| *newest >= needed)
            .await
            .ok()
            .map(drop)
    };
    timeout(CONFIRMED_WITHIN, confirmed).await == Ok(Some(()))
}
