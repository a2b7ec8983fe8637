//! Counts and limits one core's upstream connections, across all backends and `forward_auth`
//! services.
//!
//! Each connection needs a file descriptor, and some descriptors must remain for the control plane
//! stream and the admin port. The number of connections is therefore limited, and idle ones are
//! closed to allow new ones.
//!
//! A hung backend holds on to its connections, and could use up the whole limit. To prevent that, a
//! backend's own limit is a multiple of the number of connections that are still free, so it
//! shrinks as they run out (the dynamic threshold of Choudhury and Hahne, 1998).

use std::{
    cell::{Cell, RefCell},
    rc::{Rc, Weak},
};

use fleet_config::UpstreamLimits;
use tokio::{task::yield_now, time::Instant};

use crate::{
    backend::{
        auth_pool::AuthPool,
        endpoints::Share,
        pool::{Pool, Search, Wanted},
    },
    config::host::SharedHost,
    limits::HeaderLimits,
};

/// Limits one backend's connections to this multiple of the connections that are still free. For
/// example, with a total limit of 1,000, a single backend can open 800, leaving 200 for others.
const TIMES_WHAT_IS_LEFT: u32 = 4;

/// Limits one `forward_auth` service's connections to this multiple of the connections that are
/// still free. A factor of 1 gives the service at most half of the total. The other half must stay
/// free because each request that the service approves also needs a backend connection.
const AUTH_TIMES_WHAT_IS_LEFT: u32 = 1;

/// Limits mirrored requests to one per this many upstream connections that a core may open. With 4,
/// all mirrors together may use at most a quarter of those connections.
const CONNECTIONS_PER_COPY: u32 = 4;

/// One core's upstream connection counts and limits.
#[derive(Debug)]
pub(crate) struct Connections {
    pub(crate) share: Share,
    host: SharedHost,
    /// The number of upstream connections that the file descriptor limit allows, across all cores.
    descriptors: u32,
    /// The number of file descriptors that are reserved for endpoint discovery, and so cannot be
    /// used for upstream connections.
    reserved: Cell<u32>,
    /// The upstream limits from the host file, refreshed every few seconds.
    limits: Cell<UpstreamLimits>,
    open: Cell<u32>,
    pools: RefCell<Vec<Weak<Pool>>>,
    auth_pools: RefCell<Vec<Weak<AuthPool>>>,
    /// Counts the mirrored requests in flight, so that their number can be limited. Each mirrored
    /// request holds a clone of this `Rc`, so the reference count serves as the counter.
    copies: Rc<()>,
}

/// A guard that counts one open connection until it is dropped.
#[derive(Debug)]
pub(crate) struct Counted {
    connections: Rc<Connections>,
    of_backend: Rc<Cell<u32>>,
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.connections.open.update(|n| n - 1);
        self.of_backend.update(|n| n - 1);
    }
}

impl Connections {
    /// Creates the upstream connection counters for one core. `descriptors` is the number of
    /// connections that the file descriptor limit allows across all cores, or `None` for no limit.
    pub(crate) fn new(share: Share, host: SharedHost, descriptors: Option<usize>) -> Rc<Self> {
        let descriptors = descriptors.and_then(|n| u32::try_from(n).ok());
        let limits = Cell::new(host.load().config.upstream);
        Rc::new(Self {
            share,
            host,
            descriptors: descriptors.unwrap_or(u32::MAX),
            reserved: Cell::new(0),
            limits,
            open: Cell::new(0),
            pools: RefCell::default(),
            auth_pools: RefCell::default(),
            copies: Rc::default(),
        })
    }

    /// Returns the active upstream limits, which may be a few seconds out of date.
    pub(crate) fn limits(&self) -> UpstreamLimits {
        self.limits.get()
    }

    /// Rereads the upstream limits from the active host settings, unregisters connection pools that
    /// have been dropped, and closes `forward_auth` connections whose idle timeout has expired.
    pub(crate) fn refresh(&self) {
        self.limits.set(self.host.load().config.upstream);
        let gone = |pool: &Weak<Pool>| pool.strong_count() == 0;
        self.pools.borrow_mut().retain(|pool| !gone(pool));
        let sweep = |pool: Rc<AuthPool>| pool.sweep(Instant::now());
        self.auth_pools
            .borrow_mut()
            .retain(|pool| pool.upgrade().map(sweep).is_some());
    }

    /// Reserves one file descriptor for each endpoint discovery source, of which there are
    /// `sources`. At most half of the descriptors are reserved, so that the rest remain for
    /// requests.
    pub(crate) fn reserve(&self, sources: usize) {
        let sources = u32::try_from(sources).unwrap_or(u32::MAX);
        self.reserved.set(sources.min(self.descriptors / 2));
    }

    /// Returns the size limits for response headers.
    pub(crate) fn header_limits(&self) -> HeaderLimits {
        HeaderLimits::from(&self.limits.get())
    }

    /// Registers a backend's connection pool, so that its connections can be closed when the
    /// connection limit is reached and another pool needs to open a connection.
    pub(crate) fn add(&self, pool: &Rc<Pool>) {
        self.pools.borrow_mut().push(Rc::downgrade(pool));
    }

    /// Registers a `forward_auth` service's connection pool, so that its idle connections can be
    /// closed when the connection limit is reached and another pool needs to open a connection.
    pub(crate) fn add_auth(&self, pool: &Rc<AuthPool>) {
        self.auth_pools.borrow_mut().push(Rc::downgrade(pool));
    }

    /// Frees a connection or concurrency slot, as `wanted` specifies, by aborting the request whose
    /// client has been stalled (not reading or sending) the longest. Searches all connection pools
    /// for which `fits` returns true, including those of removed endpoints. Returns whether a
    /// request was aborted.
    pub(crate) fn evict_one(
        &self,
        search: &Search,
        wanted: Wanted,
        fits: impl Fn(&Pool) -> bool,
    ) -> bool {
        let pools = self.pools.borrow();
        let pools = pools.iter().filter_map(Weak::upgrade);
        search.evict_one(pools.filter(|pool| fits(pool)), wanted, Instant::now())
    }

    /// Returns the maximum number of upstream connections for this core.
    fn most(&self) -> u32 {
        self.share.of(self
            .limits
            .get()
            .max_connections
            .min(self.descriptors - self.reserved.get()))
    }

    /// Returns how many more upstream connections this core may open.
    fn left(&self) -> u32 {
        self.most().saturating_sub(self.open.get())
    }

    /// Counts one mirrored request until the returned value is dropped. Returns `None` if the limit
    /// on mirrored requests is reached.
    pub(crate) fn count_copy(&self) -> Option<Rc<()>> {
        let most = self.most().div_ceil(CONNECTIONS_PER_COPY) as usize;
        (Rc::strong_count(&self.copies) <= most).then(|| self.copies.clone())
    }

    /// Counts a new backend connection in both the core's total and the backend's own counter,
    /// `of_backend`, until the returned guard is dropped. Returns `None` if the connection limits
    /// allow no more connections.
    pub(crate) fn count(self: &Rc<Self>, of_backend: &Rc<Cell<u32>>) -> Option<Counted> {
        self.count_within(of_backend, TIMES_WHAT_IS_LEFT)
    }

    /// Counts a new connection to a `forward_auth` service until the returned guard is dropped.
    /// Returns `None` if the connection limits allow no more connections. To get below the limits,
    /// this may close idle connections, but it never aborts a stalled client's request.
    pub(crate) async fn count_auth(self: &Rc<Self>, of_service: &Rc<Cell<u32>>) -> Option<Counted> {
        let count = || self.count_within(of_service, AUTH_TIMES_WHAT_IS_LEFT);
        let mut counted = count();
        while counted.is_none() && self.close_idle() {
            closed().await;
            counted = count();
        }
        counted
    }

    fn count_within(
        self: &Rc<Self>,
        of_backend: &Rc<Cell<u32>>,
        times_what_is_left: u32,
    ) -> Option<Counted> {
        if of_backend.get() >= self.left().saturating_mul(times_what_is_left) {
            return None;
        }
        self.open.update(|n| n + 1);
        of_backend.update(|n| n + 1);
        Some(Counted {
            connections: self.clone(),
            of_backend: of_backend.clone(),
        })
    }

    /// Frees a connection so that `pool` can open a new one, and returns whether a connection is
    /// about to close.
    ///
    /// The oldest idle connection is closed if there is one. If no connection is idle, the request
    /// whose client has been stalled longest is aborted. That request may belong to any backend if
    /// the core's total limit is reached. If just the per-backend limit is reached, the request
    /// must belong to the same backend as `pool`.
    pub(crate) fn make_room(&self, pool: &Pool) -> bool {
        let fits = |other: &Pool| self.left() == 0 || other.is_sibling_of(pool);
        self.close_idle() || self.evict_one(&pool.search, Wanted::Connection, fits)
    }

    fn close_idle(&self) -> bool {
        let pools = self.pools.borrow();
        let idle = pools.iter().filter_map(|pool| {
            let pool = pool.upgrade()?;
            Some((pool.idles_until()?, pool))
        });
        let first = idle.min_by_key(|(until, _)| *until);
        first.inspect(|(_, pool)| pool.close_idle()).is_some()
            || self
                .auth_pools
                .borrow()
                .iter()
                .filter_map(Weak::upgrade)
                .any(|pool| pool.close_idle())
    }
}

/// Yields a few times so that a closing connection's task can finish.
pub(crate) async fn closed() {
    for _ in 0..3 {
        yield_now().await;
    }
}

/// Spawns a task that drives a backend connection until it closes, and then drops the guard `open`.
/// A separate task is used because driving the connection from the request's task was measured to
/// be 5% slower. Connection errors are ignored here, because they are reported to the affected
/// requests.
pub(crate) fn run(task: impl Future + 'static, open: impl Sized + 'static) {
    tokio::task::spawn_local(async move {
        task.await;
        drop(open);
    });
}
#[cfg(test)]
mod tests {
    use super::*;

    fn connections(core: usize, cores: usize, descriptors: Option<usize>) -> Rc<Connections> {
        Connections::new(Share { core, cores }, SharedHost::default(), descriptors)
    }

    fn fill(connections: &Rc<Connections>, backend: &Rc<Cell<u32>>) -> Vec<Counted> {
        std::iter::from_fn(|| connections.count(backend)).collect()
    }

    #[test]
    fn descriptors_bound_what_all_cores_have_together() {
        for (descriptors, expected) in [(None, 20_000), (Some(1_000), 1_000), (Some(7), 7)] {
            let open = (0..2).map(|core| {
                let connections = connections(core, 2, descriptors);
                let backends: Vec<_> = (0..100).map(|_| Rc::default()).collect();
                let counted: Vec<_> = backends.iter().map(|b| fill(&connections, b)).collect();
                let count = counted.iter().flatten().count() as u32;
                assert_eq!(connections.open.get(), count);
                drop(counted);
                assert_eq!(connections.open.get(), 0);
                count
            });
            assert_eq!(open.sum::<u32>(), expected);
        }
    }

    #[test]
    fn a_backend_that_takes_all_it_can_leaves_some_to_others() {
        let connections = connections(0, 1, Some(100));
        let greedy = Rc::default();
        let other = Rc::default();
        let mut taken = fill(&connections, &greedy);
        assert_eq!(taken.len(), 80);
        let others = fill(&connections, &other);
        assert_eq!(others.len(), 16);
        // A backend that releases connections can reopen them only while enough remain free.
        taken.truncate(70);
        assert_eq!(fill(&connections, &greedy).len(), 0);
        drop(others);
        assert_eq!(fill(&connections, &greedy).len(), 10);
    }

    #[test]
    fn discovery_gets_its_descriptors_up_to_half_of_all() {
        let connections = connections(0, 1, Some(100));
        for (sources, expected) in [(25, 60), (90, 40), (0, 80)] {
            connections.reserve(sources);
            assert_eq!(fill(&connections, &Rc::default()).len(), expected);
        }
    }

    #[test]
    fn the_last_connection_can_be_had() {
        let connections = connections(0, 1, Some(1));
        let backend = Rc::default();
        assert_eq!(fill(&connections, &backend).len(), 1);
    }
}
