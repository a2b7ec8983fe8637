//! Finds and evicts stalled clients, which have stopped reading a long response or sending their
//! request body. To evict a client means to abort its request.
//!
//! Each stalled client holds one of the backend's concurrency slots, and usually a connection, so a
//! few of them could block the backend for everyone. When no slot is free, the client that has been
//! stalled longest is evicted.

use std::{
    cell::{Cell, RefCell},
    fmt,
    rc::{Rc, Weak},
    time::Duration,
};

use tokio::time::Instant;

use crate::backend::pool::Pool;

/// How long a client must make no progress to count as stalled. Responses are sent in chunks of up
/// to 64 KiB, so this corresponds to reading less than 13 KB/s.
const PATIENCE: Duration = Duration::from_secs(5);

/// How long to skip further searches for stalled clients after a search found none. A search visits
/// every client, so repeating it for each rejected request would be too expensive.
const SEARCH_AGAIN: Duration = Duration::from_millis(100);

/// The resource that a new request needs, and that an eviction should free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wanted {
    /// A concurrency slot.
    Place,
    /// An upstream connection. Evicting an HTTP/2 request frees none, because its connection is
    /// shared.
    Connection,
}

/// A request that can be evicted if its client stalls.
pub(crate) trait Stands {
    /// Returns the time at which the client stopped making progress. Returns `None` if the client
    /// is still making progress, or if aborting its request would not free the `wanted` resource.
    fn stands_since(&self, wanted: Wanted) -> Option<Instant>;

    /// Aborts the request. Its concurrency slot is freed immediately, and its connection once the
    /// connection's task has ended.
    fn evict(&self);
}

/// The requests in one pool that can be evicted if their clients stall.
#[derive(Default)]
pub(crate) struct Clients(RefCell<Vec<Weak<dyn Stands>>>);

impl fmt::Debug for Clients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Clients({})", self.0.borrow().len())
    }
}

impl Clients {
    pub(crate) fn add(&self, client: Weak<dyn Stands>) {
        let mut clients = self.0.borrow_mut();
        if clients.len() == clients.capacity() {
            // Most entries belong to finished requests. Remove them first, so that the list grows
            // only with live ones.
            clients.retain(|client| client.strong_count() > 0);
            let more = clients.len().max(16);
            clients.reserve(more);
        }
        clients.push(client);
    }

    /// Removes the entries of finished requests.
    pub(crate) fn sweep(&self) {
        let mut clients = self.0.borrow_mut();
        clients.retain(|client| client.strong_count() > 0);
    }

    /// Returns the client that has been stalled longest, with the time at which it stalled.
    fn longest(&self, wanted: Wanted, now: Instant) -> Option<(Instant, Rc<dyn Stands>)> {
        let clients = self.0.borrow();
        let standing = clients.iter().filter_map(|client| {
            let client = client.upgrade()?;
            let since = client.stands_since(wanted)?;
            (since + PATIENCE <= now).then_some((since, client))
        });
        standing.min_by_key(|(since, _)| *since)
    }
}

/// A rate-limited search for stalled clients.
#[derive(Debug, Default)]
pub(crate) struct Search {
    /// The time of the last search that found no stalled client.
    in_vain: Cell<Option<Instant>>,
}

impl Search {
    /// Evicts the client stalled longest in these pools. Returns whether there was one.
    pub(crate) fn evict_one(
        &self,
        pools: impl Iterator<Item = Rc<Pool>>,
        wanted: Wanted,
        now: Instant,
    ) -> bool {
        let lately = |in_vain| now < in_vain + SEARCH_AGAIN;
        if self.in_vain.get().is_some_and(lately) {
            return false;
        }
        let standing = pools.filter_map(|pool| pool.standing.longest(wanted, now));
        let longest = standing.min_by_key(|(since, _)| *since);
        self.in_vain.set(longest.is_none().then_some(now));
        longest.inspect(|(_, client)| client.evict()).is_some()
    }
}
