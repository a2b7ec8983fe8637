//! Notices when this process has not been running, so that its own pause is not taken for its agents' silence.

use std::time::Duration;

use fleet_rules::Timestamp;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::Sessions;
use crate::state::StateContext;

/// The interval at which the process notes that it is running, and the gap that counts as a stall.
const EVERY: Duration = Duration::from_millis(250);
const STALL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Stalls(Mutex<Times>);

#[derive(Debug, Default)]
struct Times {
    /// When the process was last seen running. This is `None` until [`watch`] has started.
    running: Option<Instant>,
    /// When the last stall ended.
    resumed: Option<Instant>,
}

/// Notes regularly that the process is running. Never returns.
pub(crate) async fn watch(ctx: &StateContext) {
    ctx.sessions.stalls.0.lock().running = Some(Instant::now());
    loop {
        sleep(EVERY).await;
        ctx.sessions.excuse_stall(ctx.clock.now());
    }
}

impl Sessions {
    /// Counts all connected agents as heard if the process has just resumed from a stall. Returns when the last
    /// stall ended. Call this before judging an agent's silence, because tasks resume in any order.
    pub(crate) fn excuse_stall(&self, now: Timestamp) -> Option<Instant> {
        let times = &mut *self.stalls.0.lock();
        let running = times.running.as_mut()?;
        if std::mem::replace(running, Instant::now()).elapsed() >= STALL {
            times.resumed = times.running;
            self.connected()
                .iter()
                .for_each(|session| session.hear(now));
        }
        times.resumed
    }
}
