//! Decides when long-lived connections are closed because their backend's region is drained or has
//! lost the writes. Each connection gets a random deadline, so that clients do not all reconnect at
//! once.

use std::{pin::pin, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, sleep_until},
};

use crate::{admit::backend::SharedState, dice::uniform};

/// The grace period after a region is drained, as a fraction of `timeouts.drain`. No connection is
/// closed during this period, so that short streams can finish normally.
const GRACE: f64 = 1.0 / 3.0;

/// How long a connection must be open before it starts watching for a drain of its region. Watching
/// takes a lock that all cores share, so the delay lets short calls avoid that lock.
const LONG: Duration = Duration::from_secs(1);

/// The time within which connections that may carry writes are closed. A switch of the write region
/// waits for them, and holds new writes meanwhile.
pub(crate) const WRITES_END_WITHIN: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub struct Departure {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct State {
    drained_since: Option<Instant>,
    without_writes_since: Option<Instant>,
    /// The time allowed for closing all connections after their region is drained (taken out of
    /// service). Zero means that the connections stay open.
    within: Duration,
}

impl Departure {
    pub fn configure(&self, within: Duration) {
        self.change(|state| state.within = within);
    }

    pub fn set_drained(&self, is_drained: bool) {
        self.change(|state| {
            let since = state.drained_since;
            state.drained_since = is_drained.then(|| since.unwrap_or_else(Instant::now));
        });
    }

    pub(crate) fn set_takes_writes(&self, takes_writes: bool) {
        self.change(|state| {
            let since = state.without_writes_since;
            state.without_writes_since =
                (!takes_writes).then(|| since.unwrap_or_else(Instant::now));
        });
    }

    pub(crate) fn is_drained(&self) -> bool {
        self.state.lock().drained_since.is_some()
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        let before = *state;
        change(&mut state);
        if *state != before {
            self.changed.notify_waiters();
        }
    }
}

/// Waits until a long-lived connection must be closed. The connection is assumed to have opened at the time of this call.
pub async fn due(shared: Arc<SharedState>, is_write: bool) {
    sleep(LONG).await;
    let part = GRACE + (1.0 - GRACE) * uniform();
    loop {
        let mut changed = pin!(shared.departure.changed.notified());
        changed.as_mut().enable();
        let state = *shared.departure.state.lock();
        let drained = state.drained_since.filter(|_| !state.within.is_zero());
        let drained = drained.map(|since| since + state.within.mul_f64(part));
        let moved = state.without_writes_since.filter(|_| is_write);
        let moved = moved.map(|since| since + WRITES_END_WITHIN.mul_f64(part));
        let Some(at) = drained.into_iter().chain(moved).min() else {
            changed.await;
            continue;
        };
        tokio::select! {
            biased;
            () = changed => {}
            () = sleep_until(at) => return,
        }
    }
}
