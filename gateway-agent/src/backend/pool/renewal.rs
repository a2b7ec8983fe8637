//! Adds and replaces HTTP/2 connections, so that requests reach all servers behind an address that
//! balances connections, such as a Kubernetes service.
//!
//! These connections are opened in the background, and used only once their server has responded.
//! No request waits for one, or fails with it. A replaced connection closes after its last stream.

use std::{rc::Rc, time::Duration};

use tokio::time::{Instant, timeout};

use super::{Open, Pool};
use crate::backend::{connection::Multiplexed, connections::closed};

/// The age at which a connection is replaced.
const MAX_AGE: Duration = Duration::from_secs(300);

/// The age at which a connection to an overloaded backend is replaced, because servers may have
/// been added meanwhile. This is also the pause after an attempt that failed.
const OVERLOADED_AGE: Duration = Duration::from_secs(10);

/// The most connections over which a pool spreads the requests of an overloaded backend. As many
/// replaced connections may stay open for their long streams.
const MOST_CONNECTIONS: usize = 16;

/// Why a pool that has room for a request opens a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Add,
    Replace,
}

/// The least busy connection of a pool, and its surroundings.
#[derive(Clone, Copy)]
struct Situation {
    age: Duration,
    streams: u32,
    /// The number of the pool's connections that take new requests.
    in_use: usize,
    /// The number of the pool's other connections.
    closing: usize,
    /// Whether the backend has slowed down, and has few connections to all its addresses together.
    is_slow: bool,
    is_overloaded: bool,
}

impl Situation {
    fn calls_for(self) -> Option<Purpose> {
        let max_age = if self.is_overloaded {
            OVERLOADED_AGE
        } else {
            MAX_AGE
        };
        if (self.is_slow || self.is_overloaded)
            && self.streams > 0
            && self.in_use < MOST_CONNECTIONS
        {
            Some(Purpose::Add)
        } else {
            (self.age >= max_age && self.closing < MOST_CONNECTIONS).then_some(Purpose::Replace)
        }
    }
}

impl Pool {
    /// Starts to open a connection if `least_busy`, one of `in_use` connections, calls for that.
    pub(super) fn renew(self: &Rc<Self>, least_busy: &Multiplexed, in_use: usize, now: Instant) {
        let situation = Situation {
            age: least_busy.age(now),
            streams: least_busy.streams(),
            in_use,
            closing: (self.open.get() as usize).saturating_sub(in_use),
            is_slow: self.shared.avoid.is_loaded()
                && (self.of_backend.get() as usize) < MOST_CONNECTIONS,
            is_overloaded: self.shared.has_learned_limit()
                || self.shared.queue.len() > 0
                || self.balance().misses().keeps_refusing(),
        };
        if let Some(purpose) = situation.calls_for()
            && self.renews_from.get().is_none_or(|from| now >= from)
            && let Some(open) = self.reserve_if_free()
        {
            self.renews_from.set(Some(now + OVERLOADED_AGE));
            let old = (purpose == Purpose::Replace).then(|| least_busy.clone());
            let renewal = Box::pin(self.clone().open_in_place_of(old, open));
            tokio::task::spawn_local(timeout(OVERLOADED_AGE, renewal));
        }
    }

    async fn open_in_place_of(self: Rc<Self>, old: Option<Multiplexed>, open: Open) {
        let Ok(new) = self.open_http2(open, OVERLOADED_AGE).await else {
            return;
        };
        if let Some(received) = new.unsettled() {
            received.settled().await;
        }
        // A balancer without servers accepts the connection, and closes it at once.
        closed().await;
        if self.retired.get() || !new.adopt() {
            return;
        }
        self.renews_from.set(None);
        let mut all = self.multiplexed.borrow_mut();
        match old.and_then(|old| all.iter().position(|other| other.is(&old))) {
            Some(at) => {
                // A server that is shutting down may already have given its port to another.
                if !all[at].is_closed() {
                    all[at].received().bequeath(new.received());
                }
                all[at] = new;
            }
            None => all.push(new),
        }
    }
}

#[cfg(test)]
mod tests;
