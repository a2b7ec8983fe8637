//! One core's connection pool for one endpoint. Pools are per core, so they need no locks. The most
//! recently used connection is reused first, so that surplus connections reach the idle timeout and
//! close.
//!
//! A client is stalled if it has stopped reading a long response or sending its request body.
//! Each stalled client holds one of the backend's concurrency slots, and usually a connection, so a
//! few of them could block the backend for everyone. When no slot is free, the client that has been
//! stalled longest is evicted, which aborts its request.

mod connecting;
mod load;
mod recovery;
mod renewal;

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    fmt,
    rc::{Rc, Weak},
    sync::Arc,
    time::Duration,
};

use agent_core::{addresses::TargetAddress, admit::backend::SharedState};
use connecting::Connecting;
use fleet_config::Endpoint;
use fleet_rules::{rules::Mechanism, shed::ShedKey};
use http::HeaderValue;
use recovery::Recovery;
use tokio::time::{Instant, timeout};

use crate::backend::{
    connection::{Connection, IdleHttp1, Multiplexed},
    connections::Connections,
    header_timeout::Alarm,
    pinned::{Owner, Tie},
};

pub(crate) use connecting::{ConnectError, Open, Switched, http1_builder};
pub(crate) use load::{Load, TunnelLoad};
pub(crate) use recovery::wait_for_turn;

/// How long to wait after a response for its connection to become ready for another request. A
/// connection that takes longer is closed instead of being returned to the pool.
const READY_AGAIN: Duration = Duration::from_secs(1);

/// The HTTP version used to talk to an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    /// HTTP/1.1.
    Http1,
    /// HTTP/2, used from the first byte without an upgrade from HTTP/1 ("prior knowledge").
    Http2,
}

/// One core's connection pool for one address of an endpoint.
#[derive(Debug)]
pub(crate) struct Pool {
    target: Arc<TargetAddress>,
    /// The other addresses of the same name to which this pool has connected, because `target` did
    /// not respond.
    substitutes: RefCell<Vec<Arc<TargetAddress>>>,
    shared: Arc<SharedState>,
    /// The endpoint's own host and port, used as `Host` for requests that have none.
    pub(crate) authority: HeaderValue,
    pub(crate) connections: Rc<Connections>,
    /// The number of connections in all of this backend's pools on this core.
    of_backend: Rc<Cell<u32>>,
    /// The client for which session affinity has just picked this endpoint. The value is passed on
    /// to that client's request when it starts.
    next_client: Cell<Option<ShedKey>>,
    /// When the endpoint gets its full traffic again after an ejection, measured from the backend's
    /// creation.
    pub(crate) returns_until: Cell<Duration>,
    /// Wakes the endpoint's tunnels repeatedly while it is ejected or unhealthy.
    excluded: Arc<tokio::sync::Notify>,
    /// The time at which a TLS failure was last logged for this endpoint, used to limit how often
    /// such failures are logged.
    tls_logged: Cell<Option<Instant>>,
    open: Cell<u32>,
    /// The number of requests that are using this pool.
    users: Cell<u32>,
    /// Whether the endpoint was removed from the configuration. If so, its connections are closed
    /// after use instead of being kept for reuse.
    retired: Cell<bool>,
    idle: RefCell<VecDeque<Idle>>,
    /// The pool's in-flight requests that may be aborted to free capacity if their clients stop
    /// reading or sending.
    pub(crate) standing: Clients,
    pub(crate) search: Search,
    multiplexed: RefCell<Vec<Multiplexed>>,
    /// The HTTP/2 connection attempt in progress, shared by all requests that are waiting for it.
    connecting: RefCell<Option<Connecting>>,
    /// The time before which no connection is opened in the background, because an attempt is in
    /// progress or has failed.
    renews_from: Cell<Option<Instant>>,
    pub(crate) recovery: Recovery,
}

#[derive(Debug)]
struct Idle {
    line: IdleHttp1,
    until: Instant,
    alarm: Alarm,
    owner: Owner,
}

impl Pool {
    /// Creates an empty connection pool for the endpoint address `target`.
    pub(crate) fn new(
        target: Arc<TargetAddress>,
        shared: Arc<SharedState>,
        (connections, of_backend): (Rc<Connections>, Rc<Cell<u32>>),
    ) -> Rc<Self> {
        let authority = HeaderValue::try_from(target.endpoint.authority());
        let pool = Rc::new(Self {
            authority: authority.unwrap_or(HeaderValue::from_static("upstream.invalid")),
            target,
            substitutes: RefCell::default(),
            shared,
            connections,
            of_backend,
            next_client: Cell::new(None),
            returns_until: Cell::default(),
            excluded: Arc::default(),
            tls_logged: Cell::new(None),
            open: Cell::new(0),
            users: Cell::new(0),
            retired: Cell::new(false),
            idle: RefCell::default(),
            standing: Clients::default(),
            search: Search::default(),
            multiplexed: RefCell::default(),
            connecting: RefCell::default(),
            renews_from: Cell::new(None),
            recovery: Recovery::default(),
        });
        pool.connections.add(&pool);
        pool
    }

    pub(crate) fn endpoint(&self) -> &Endpoint {
        &self.target.endpoint
    }

    pub(crate) fn target(&self) -> &Arc<TargetAddress> {
        &self.target
    }

    /// Returns whether this pool connects to the address `target`.
    pub(crate) fn is_of(&self, target: &Arc<TargetAddress>) -> bool {
        Arc::ptr_eq(&self.target, target)
    }

    /// Records that one of the pool's connections leads to the address `reached`.
    pub(super) fn note_reached(&self, reached: Arc<TargetAddress>) {
        let mut substitutes = self.substitutes.borrow_mut();
        if !self.is_of(&reached) && !substitutes.iter().any(|one| Arc::ptr_eq(one, &reached)) {
            substitutes.push(reached);
        }
    }

    /// Returns whether this pool may have a connection to another address that DNS no longer lists.
    /// The pool must then be replaced, because that address may belong to another service.
    pub(crate) fn has_unlisted_substitute(&self) -> bool {
        self.substitutes.borrow().iter().any(|one| one.may_return())
    }

    /// Returns whether this connection pool belongs to the backend whose shared state is `shared`.
    pub(crate) fn is_of_backend(&self, shared: &Arc<SharedState>) -> bool {
        Arc::ptr_eq(&self.shared, shared)
    }

    /// Returns whether this connection pool and `other` belong to the same backend.
    pub(crate) fn is_sibling_of(&self, other: &Self) -> bool {
        self.is_of_backend(&other.shared)
    }

    /// Closes the idle connections and stops pooling new ones. Dropping the pool would not be
    /// enough, because the pool and its connections' tasks hold references to each other.
    pub(crate) fn retire(&self) {
        self.retired.set(true);
        self.idle.borrow_mut().clear();
        self.multiplexed.borrow_mut().clear();
    }

    /// Closes connections that have exceeded the idle timeout.
    pub(crate) fn sweep(&self, now: Instant) {
        let left = |owner: &Owner| {
            owner
                .as_ref()
                .is_some_and(|owner| owner.strong_count() == 0)
        };
        let fresh =
            |idle: &Idle| idle.until > now && !idle.line.sender.is_closed() && !left(&idle.owner);
        self.idle.borrow_mut().retain(fresh);
        self.standing.sweep();
        let wanted = |shared: &Multiplexed| !shared.is_closed() && !shared.is_stale(now);
        self.multiplexed.borrow_mut().retain(wanted);
    }

    /// Returns the earliest time at which one of the pool's idle connections expires.
    pub(crate) fn idles_until(&self) -> Option<Instant> {
        let idle = self.idle.borrow().front().map(|idle| idle.until);
        let all = self.multiplexed.borrow();
        let all = all.iter().filter_map(Multiplexed::idles_until);
        all.chain(idle).min()
    }

    /// Closes the idle connection that would expire first.
    pub(crate) fn close_idle(&self) {
        let Some(first) = self.idles_until() else {
            return;
        };
        let mut idle = self.idle.borrow_mut();
        if idle.front().is_some_and(|idle| idle.until == first) {
            idle.pop_front();
            return;
        }
        let other = |shared: &Multiplexed| shared.idles_until() != Some(first);
        self.multiplexed.borrow_mut().retain(other);
    }

    /// Takes an idle HTTP/1 connection from the pool, or a stream on an open HTTP/2 connection,
    /// depending on `protocol`. Returns `None` if none is available.
    pub(crate) fn take(
        self: &Rc<Self>,
        protocol: Protocol,
        now: Instant,
        tie: Option<Tie<'_>>,
    ) -> Option<Connection> {
        match protocol {
            Protocol::Http1 => self.take_idle(now, tie),
            Protocol::Http2 => self.join_shared(now),
        }
    }

    /// Returns a connection to the pool as soon as it is ready for another request.
    pub(crate) fn keep(
        self: Rc<Self>,
        line: IdleHttp1,
        idle: Duration,
        alarm: Alarm,
        owner: Owner,
    ) {
        let mut kept = Idle {
            line,
            until: Instant::now() + idle,
            alarm,
            owner,
        };
        if self.retired.get() {
            return;
        }
        if kept.line.sender.is_ready() {
            self.idle.borrow_mut().push_back(kept);
        } else if !kept.line.sender.is_closed() {
            tokio::task::spawn_local(async move {
                let ready = timeout(READY_AGAIN, kept.line.sender.ready()).await;
                if matches!(ready, Ok(Ok(()))) && !self.retired.get() {
                    self.idle.borrow_mut().push_back(kept);
                }
            });
        }
    }

    /// Takes an idle HTTP/1 connection from the pool, preferring one that NTLM or Negotiate
    /// authentication has reserved for the client that `tie` identifies. Connections reserved for
    /// other clients are never used.
    fn take_idle(self: &Rc<Self>, now: Instant, tie: Option<Tie<'_>>) -> Option<Connection> {
        let mut idle = self.idle.borrow_mut();
        loop {
            let own = tie.and_then(|tie| idle.iter().rposition(|idle| tie.is(&idle.owner)));
            let nobodys = || idle.iter().rposition(|idle| idle.owner.is_none());
            let at = own.or_else(nobodys)?;
            let Idle {
                line,
                until,
                alarm,
                owner,
            } = idle.remove(at)?;
            if until > now && line.sender.is_ready() {
                let mut connection = Connection::http1(line, self.clone(), true, alarm);
                connection.owner = owner;
                return Some(connection);
            }
        }
    }

    /// Returns whether the pool has an idle connection that NTLM or Negotiate authentication has
    /// reserved for the client that `tie` identifies.
    pub(crate) fn has_own(&self, tie: Tie<'_>) -> bool {
        self.idle.borrow().iter().any(|idle| tie.is(&idle.owner))
    }

    /// Returns whether the pool has an open HTTP/2 connection.
    fn has_shared(&self) -> bool {
        let all = self.multiplexed.borrow();
        all.iter().any(|connection| !connection.is_closed())
    }

    /// Takes a stream on the least busy HTTP/2 connection. Ties go to the first one, so that surplus
    /// connections reach the idle timeout.
    fn join_shared(self: &Rc<Self>, now: Instant) -> Option<Connection> {
        let mut all = self.multiplexed.borrow_mut();
        all.retain(|connection| !connection.is_closed());
        let with_room = all.iter().filter(|connection| connection.has_room());
        let least_busy = with_room.min_by_key(|connection| connection.streams())?;
        self.renew(least_busy, all.len(), now);
        Some(least_busy.lend())
    }
}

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
    Slot,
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
