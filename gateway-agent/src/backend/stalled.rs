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

use fleet_rules::rules::Mechanism;
use tokio::time::Instant;

use crate::backend::pool::Pool;

/// How long a client must make no progress to count as stalled. Responses are sent in chunks of up
/// to 64 KiB, so this corresponds to reading less than 13 KB/s.
const PATIENCE: Duration = Duration::from_secs(5);

/// How long to skip further searches for stalled clients after a search found none. A search visits
/// every client, so repeating it for each rejected request would be too expensive.
const SEARCH_AGAIN: Duration = Duration::from_millis(100);

/// The resource that a new request lacks, and that the agent tries to free by aborting the request
/// of a stalled client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wanted {
    /// One of the slots that limit the number of concurrent requests to the backend.
    Place,
    /// A connection to the backend. Aborting an HTTP/2 request frees no connection, because other
    /// requests share it.
    Connection,
}

/// A request that can be aborted to free capacity if its client stops reading the response or
/// sending the request body.
pub(crate) trait Stands {
    /// Returns the time at which the client stopped making progress. Returns `None` if the client
    /// is still making progress, or if aborting its request would not free the `wanted` resource.
    fn stands_since(&self, wanted: Wanted) -> Option<Instant>;

    /// Aborts the request. Its concurrency slot is freed immediately, and its connection once the
    /// connection's task has ended.
    fn evict(&self);
}

/// The requests in one connection pool that can be aborted to free capacity if their clients stop
/// reading or sending.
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
            // The list is full, but most entries belong to finished requests. Remove those first,
            // so that the list grows only when more requests are in flight.
            clients.retain(|client| client.strong_count() > 0);
            let more = clients.len().max(16);
            clients.reserve(more);
        }
        clients.push(client);
    }

    /// Removes finished requests from this list of requests that can be aborted.
    pub(crate) fn sweep(&self) {
        let mut clients = self.0.borrow_mut();
        clients.retain(|client| client.strong_count() > 0);
    }

    /// Returns the client that has been stalled longest, with the time at which it stalled. Only
    /// clients whose eviction would free the `wanted` resource are considered.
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

/// A search for clients that have stopped reading or sending, whose requests can be aborted to free
/// capacity. It is rate-limited because it visits every client.
#[derive(Debug, Default)]
pub(crate) struct Search {
    /// The time of the last search that found no stalled client. Further searches are skipped for
    /// `SEARCH_AGAIN` after this time.
    in_vain: Cell<Option<Instant>>,
}

impl Search {
    /// Frees the `wanted` resource by aborting the request of the client that has been stalled
    /// longest in `pools`. Returns whether a request was aborted.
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
        longest
            .filter(|_| Mechanism::EvictStalled.decides())
            .inspect(|(_, client)| client.evict())
            .is_some()
    }
}
