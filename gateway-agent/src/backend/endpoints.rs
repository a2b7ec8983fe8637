//! Holds one core's connection pools for a backend's endpoints, and picks an endpoint for each
//! request. The pools survive configuration changes and follow changes in DNS.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Instant,
};

use breaker_core::{
    endpoints::{
        choice::{self, Usable},
        resets,
    },
    shed::ShedKey,
};
use fleet_client::{
    addresses::{REMEMBERED, TargetAddress, Trial, Work},
    admit::backend::SharedState,
    clock,
};

use crate::backend::{
    connections::Connections,
    pinned::Tie,
    pool::Pool,
    stalled::{Search, Wanted},
};

/// The maximum number of requests that a core aborts in one periodic cleanup because their clients
/// have stopped sending or reading. Aborting these requests frees concurrency slots for requests on
/// other cores.
const ROOM_AT_ONCE: u32 = 16;

/// A core's index and the total number of cores, used to divide limits between cores.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Share {
    pub(crate) core: usize,
    pub(crate) cores: usize,
}

impl Share {
    /// Divides the agent-wide limit `all` evenly between the cores, and returns this core's share,
    /// but never less than 1. The remainder of the division goes to the lowest-numbered cores.
    pub(crate) fn of(self, all: u32) -> u32 {
        let cores = u32::try_from(self.cores.max(1)).unwrap_or(u32::MAX);
        let more = (self.core as u64) < u64::from(all % cores);
        (all / cores + u32::from(more)).max(1)
    }
}

/// One core's connection pools for a backend's endpoints, from which it picks an endpoint for each
/// request.
#[derive(Debug)]
pub(crate) struct Endpoints {
    shared: Arc<SharedState>,
    connections: Rc<Connections>,
    /// The number of connections that this core has open to all of the backend's endpoints.
    open: Rc<Cell<u32>>,
    search: Search,
    /// The value of the counter `SharedState::missed` at the previous periodic cleanup. The counter
    /// rises whenever a request on any core finds no free concurrency slot. If it has risen, this
    /// core should free slots by aborting requests whose clients have stalled.
    missed: Cell<u32>,
    view: RefCell<View>,
}

/// A cached view of the backend's endpoints, rebuilt when they change.
#[derive(Debug, Default)]
struct View {
    /// The value that the change counter of the backend's address list had when this cached view
    /// was built. If the counter now differs, the view must be rebuilt. `None` if the view has not
    /// been built yet.
    seen: Option<u64>,
    /// The time at which the next ejected (temporarily excluded) endpoint returns to service, so
    /// that this view must be rebuilt.
    until: Option<Instant>,
    /// One connection pool per endpoint address.
    pools: Vec<Rc<Pool>>,
    /// The connection pools of addresses that DNS no longer returns, each with the time at which
    /// its address disappeared. Their connections are kept until the idle timeout, because the
    /// addresses may come back.
    resting: Vec<(Rc<Pool>, Instant)>,
    /// The indexes of the `pools` that may receive requests.
    usable: Vec<usize>,
    /// The ejected endpoints that the control plane has asked this agent to test.
    trials: Vec<(Rc<Pool>, Arc<Trial>)>,
}

impl View {
    #[inline]
    fn take_trial(&self, is_repeatable: bool, accepts: impl Fn(&Pool) -> bool) -> Option<Rc<Pool>> {
        let (pool, _) = self.trials.iter().find(|(pool, trial)| {
            trial.is_open_to(is_repeatable, clock::instant()) && accepts(pool) && trial.take()
        })?;
        Some(pool.clone())
    }
}

impl Endpoints {
    pub(crate) fn new(shared: Arc<SharedState>, connections: Rc<Connections>) -> Rc<Self> {
        Rc::new(Self {
            shared,
            connections,
            open: Rc::default(),
            search: Search::default(),
            missed: Cell::new(0),
            view: RefCell::default(),
        })
    }

    /// Returns an ejected endpoint if the request is to be its trial, and `accepts` agrees.
    #[inline]
    pub(crate) fn pick_trial(
        &self,
        is_repeatable: bool,
        accepts: impl Fn(&Pool) -> bool,
    ) -> Option<Rc<Pool>> {
        self.refresh();
        self.view.borrow().take_trial(is_repeatable, accepts)
    }

    /// Picks two usable endpoints at random and returns the one with the lower cost for `work`.
    pub(crate) fn pick(&self, work: Work, roll: u64) -> Option<Rc<Pool>> {
        self.refresh();
        let view = self.view.borrow();
        let at = match view.usable.as_slice() {
            // With a single endpoint there is no choice to make, so skip reading the clock.
            [only] => only,
            usable => {
                let now = self.shared.addresses.since_start(clock::instant());
                choice::cheaper_of_two(usable, |at| view.pools[*at].cost(work, now), roll)?
            }
        };
        view.pools.get(*at).cloned()
    }

    /// Picks a usable endpoint like [`Self::pick`], until `accepts` agrees to one. Endpoints in
    /// `tried` are left out.
    pub(crate) fn pick_accepted(
        &self,
        work: Work,
        roll: u64,
        tried: &[Rc<Pool>],
        accepts: impl Fn(&Pool) -> bool,
    ) -> Option<Rc<Pool>> {
        self.refresh();
        let view = self.view.borrow();
        let now = self.shared.addresses.since_start(clock::instant());
        let usable = view.usable.iter().map(|at| &view.pools[*at]);
        let mut left = Vec::from_iter(usable.filter(|pool| !is_among(pool, tried)));
        let positions = Vec::from_iter(0..left.len());
        loop {
            let at = choice::cheaper_of_two(
                &positions[..left.len()],
                |at| left[*at].cost(work, now),
                roll,
            )?;
            let pool = left.swap_remove(*at);
            if accepts(pool) {
                return Some(pool.clone());
            }
        }
    }

    /// Returns the pool of the endpoint that has a connection reserved for this client, if any.
    /// Connections are reserved because NTLM and Negotiate authenticate a connection rather than a
    /// request.
    pub(crate) fn pick_own(&self, tie: Tie<'_>) -> Option<Rc<Pool>> {
        self.refresh();
        let view = self.view.borrow();
        view.pools.iter().find(|pool| pool.has_own(tie)).cloned()
    }

    /// Picks the endpoint for a session affinity `key` by rendezvous hashing, so that every agent
    /// picks the same endpoint. While that endpoint is unusable, another is picked. `is_wanted` is
    /// called with the hash that identifies a candidate endpoint, and can return false to exclude
    /// it.
    pub(crate) fn pick_for(
        &self,
        key: ShedKey,
        is_wanted: impl Fn(ShedKey) -> bool,
    ) -> Option<Rc<Pool>> {
        self.refresh();
        let view = self.view.borrow();
        let salt = |at: &usize| view.pools[*at].target().salt();
        let first = choice::for_key(&view.usable, salt, key);
        // Only a client that belongs to an ejected endpoint may test it.
        let is_own = |pool: &Pool| {
            let own = pool.target().salt();
            let both = [own, first.map_or(own, salt)];
            is_wanted(own) && choice::for_key(&both, |salt| *salt, key) == Some(&own)
        };
        let usual = || {
            let at = first
                .into_iter()
                .chain(&view.usable)
                .find(|at| is_wanted(salt(at)))?;
            view.pools.get(*at).cloned()
        };
        let pool = view.take_trial(false, is_own).or_else(usual)?;
        pool.picked_for(key);
        Some(pool)
    }

    /// Picks an endpoint for a retry, in this order of preference:
    ///
    /// 1. A usable endpoint that is not in `tried`.
    /// 2. An untried endpoint that was ejected from load balancing for failing, because it may have
    ///    recovered.
    /// 3. An endpoint that has already been tried.
    pub(crate) fn pick_other(&self, roll: u64, tried: &[Rc<Pool>]) -> Option<Rc<Pool>> {
        self.refresh();
        let view = self.view.borrow();
        let was_tried = |pool: &Rc<Pool>| is_among(pool, tried);
        let other = choice::untried(&view.pools, &view.usable, was_tried, roll).cloned();
        drop(view);
        other.or_else(|| self.pick(Work::Requests, roll))
    }

    /// Picks a usable endpoint that is not in `tried` and is not repeatedly rejecting requests.
    /// Returns `None` if no endpoint qualifies, because more attempts would only add load to
    /// overloaded endpoints.
    pub(crate) fn pick_serving(&self, roll: u64, tried: &[Rc<Pool>]) -> Option<Rc<Pool>> {
        self.refresh();
        let view = self.view.borrow();
        let is_out = |pool: &Rc<Pool>| is_among(pool, tried) || pool.keeps_refusing();
        if view.usable.iter().all(|at| is_out(&view.pools[*at])) {
            return None;
        }
        choice::untried(&view.pools, &view.usable, is_out, roll).cloned()
    }

    /// Returns whether the backend has usable endpoints and all of them are repeatedly rejecting
    /// requests.
    pub(crate) fn keep_refusing(&self) -> bool {
        self.refresh();
        let view = self.view.borrow();
        let refuses = |at: &usize| view.pools[*at].keeps_refusing();
        !view.usable.is_empty() && view.usable.iter().all(refuses)
    }

    /// Records a broken connection to the endpoint of `pool`. Returns whether connections to all
    /// usable endpoints keep breaking.
    pub(crate) fn count_reset(&self, pool: &Pool) -> bool {
        let now = self.shared.addresses.since_start(clock::instant());
        pool.balance().update_resets(|resets| resets.broke(now));
        self.refresh();
        let view = self.view.borrow();
        let usable = view
            .usable
            .iter()
            .map(|at| view.pools[*at].balance().resets());
        resets::keep_breaking(usable, now)
    }

    /// Returns whether the backend has an endpoint that is not in `tried`. If `usable` is set, only
    /// usable endpoints count.
    pub(crate) fn has_other(&self, tried: &[Rc<Pool>], usable: bool) -> bool {
        self.refresh();
        let view = self.view.borrow();
        let untried = |pool: &Rc<Pool>| !is_among(pool, tried);
        if usable {
            view.usable.iter().any(|at| untried(&view.pools[*at]))
        } else {
            view.pools.iter().any(untried)
        }
    }

    /// Frees one of the backend's concurrency slots by aborting a request whose client has stalled,
    /// and returns whether a request was aborted. If this core has no such request, the shortage is
    /// recorded so that another core can abort a request during its next [`Self::sweep`].
    pub(crate) fn make_room(&self) -> bool {
        let made = self.evict_one();
        if !made {
            self.shared.missed.fetch_add(1, Relaxed);
        }
        made
    }

    fn evict_one(&self) -> bool {
        let ours = |pool: &Pool| pool.is_of_backend(&self.shared);
        self.connections
            .evict_one(&self.search, Wanted::Place, ours)
    }

    /// Closes connections that have exceeded the idle timeout. If requests have failed to get a
    /// concurrency slot since the last call, also frees slots by aborting requests whose clients
    /// have stalled.
    pub(crate) fn sweep(&self) {
        // Skip a backend that this core has never used. Its connection pools are created on the
        // first request, so there is nothing to clean up yet.
        if self.view.borrow().seen.is_none() {
            return;
        }
        self.refresh();
        let missed = self.shared.missed.load(Relaxed);
        let lately = missed.wrapping_sub(self.missed.replace(missed));
        if !self.shared.has_room() {
            let some = lately.min(ROOM_AT_ONCE);
            (0..some).take_while(|_| self.evict_one()).for_each(drop);
        }
        let now = tokio::time::Instant::now();
        let view = &mut *self.view.borrow_mut();
        let resting = view.resting.iter().map(|(pool, _)| pool);
        view.pools
            .iter()
            .chain(resting)
            .for_each(|pool| pool.sweep(now));
        view.resting.retain(|(pool, since)| {
            let keep = pool.target().may_return() && clock::elapsed(*since) < REMEMBERED;
            if !keep {
                pool.retire();
            }
            keep
        });
    }

    /// Takes all of the backend's connection pools out of use. Called when the backend has been
    /// removed from the configuration.
    pub(crate) fn retire(&self) {
        let view = self.view.borrow();
        let resting = view.resting.iter().map(|(pool, _)| pool);
        view.pools
            .iter()
            .chain(resting)
            .for_each(|pool| pool.retire());
    }

    /// Rebuilds the cached list of connection pools and usable endpoints if the backend's endpoints
    /// have changed. When nothing has changed, this costs only one read of a change counter.
    fn refresh(&self) {
        let changes = self.shared.addresses.changes();
        let view = &mut *self.view.borrow_mut();
        let holds = view.until.is_none_or(|until| clock::instant() < until);
        if view.seen == Some(changes) && holds {
            return;
        }
        view.seen = Some(changes);
        self.follow(view);
        self.sort_out(view);
    }

    /// Updates `view` to match the backend's current addresses, creating a connection pool for each
    /// new address. The pools of removed addresses take no new requests, but finish the requests in
    /// flight.
    fn follow(&self, view: &mut View) {
        let targets = self.shared.addresses.undrained();
        let same = view.pools.len() == targets.len()
            && (view.pools.iter().zip(&*targets)).all(|(pool, target)| pool.is_of(target));
        if same {
            return;
        }
        let mut known = std::mem::take(&mut view.pools);
        known.extend(view.resting.drain(..).map(|(pool, _)| pool));
        let pool = |target: &Arc<TargetAddress>| {
            let fits = |pool: &&Rc<Pool>| pool.is_of(target) && !pool.has_unlisted_substitute();
            let known = known.iter().find(fits).cloned();
            known.unwrap_or_else(|| self.pool(target))
        };
        view.pools = targets.iter().map(pool).collect();
        let kept = |old: &&Rc<Pool>| view.pools.iter().any(|pool| Rc::ptr_eq(old, pool));
        let now = clock::instant();
        for old in known.iter().filter(|old| !kept(old)) {
            if old.target().may_return() {
                view.resting.push((old.clone(), now));
            } else {
                old.retire();
            }
        }
    }

    fn pool(&self, target: &Arc<TargetAddress>) -> Rc<Pool> {
        let connections = (self.connections.clone(), self.open.clone());
        Pool::new(target.clone(), self.shared.clone(), connections)
    }

    /// Recomputes which endpoints are usable, based on health checks and ejections.
    fn sort_out(&self, view: &mut View) {
        let addresses = &self.shared.addresses;
        let now = clock::instant();
        let usable = Usable::of(
            &view.pools,
            |pool| addresses.is_healthy(pool.target()),
            |pool| pool.target().is_unchecked(),
            |pool| addresses.ejected_for(pool.target(), now),
        );
        view.until = usable.holds_for.map(|left| now + left);
        view.usable = usable.indexes;
        view.trials.clear();
        for pool in &view.pools {
            let until = addresses.returns_until(pool.target());
            pool.returns_until
                .set(addresses.since_start(until.unwrap_or(now)));
            let trial = addresses.trial(pool.target());
            view.trials.extend(trial.map(|trial| (pool.clone(), trial)));
        }
    }
}

fn is_among(pool: &Rc<Pool>, pools: &[Rc<Pool>]) -> bool {
    pools.iter().any(|other| Rc::ptr_eq(pool, other))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use breaker_core::ids::BackendName;
    use fleet_client::admit::{
        backend::{Backend, BackendIndex},
        counts::dirty_set::Mark,
    };
    use fleet_config::{Ejection, Endpoint, Scheme};
    use tokio::time::Instant;

    use super::*;
    use crate::{backend::stalled::Stands, config::host::SharedHost};

    /// A fake request whose client has been stalled since the given time. The flag records its
    /// eviction.
    struct StalledRequest(Instant, Cell<bool>);

    impl Stands for StalledRequest {
        fn stands_since(&self, _: Wanted) -> Option<Instant> {
            (!self.1.get()).then_some(self.0)
        }

        fn evict(&self) {
            self.1.set(true);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_core_makes_room_for_requests_of_others_while_there_is_none() {
        let name = BackendName::parse("pay/r").expect("a name");
        let backend = Backend::new(name, BackendIndex(0), 2, Arc::default(), Mark::default());
        let shared = &backend.shared;
        let endpoint = Endpoint {
            scheme: Scheme::Http,
            host: "127.0.0.1".to_owned(),
            port: 1,
        };
        shared
            .addresses
            .configure(&[endpoint], Ejection::default(), false);
        let core = |core| {
            let share = Share { core, cores: 2 };
            let connections = Connections::new(share, SharedHost::default(), None);
            Endpoints::new(shared.clone(), connections)
        };
        let crowded = core(0);
        let other = core(1);
        let pool = crowded.pick(Work::Requests, 0).expect("a pool");
        let clients = [0, 1, 2].map(|_| Rc::new(StalledRequest(Instant::now(), Cell::new(false))));
        for client in &clients {
            pool.standing.add(Rc::downgrade(client) as _);
        }
        let evicted = || clients.iter().filter(|client| client.1.get()).count();
        tokio::time::advance(Duration::from_secs(10)).await;
        shared.max_concurrency.store(0, Relaxed);
        for _ in 0..2 {
            assert!(!other.make_room(), "it has no stalled client");
        }
        crowded.sweep();
        assert_eq!(evicted(), 2, "no more than were refused");
        assert!(!other.make_room());
        shared.max_concurrency.store(1, Relaxed);
        crowded.sweep();
        assert_eq!(evicted(), 2, "there is room now");
        assert!(crowded.make_room());
        assert_eq!(evicted(), 3);
    }

    #[tokio::test]
    async fn a_client_tied_to_an_endpoint_moves_only_when_that_is_gone() {
        let name = BackendName::parse("pay/r").expect("a name");
        let backend = Backend::new(name, BackendIndex(0), 2, Arc::default(), Mark::default());
        let endpoint = |port| Endpoint {
            scheme: Scheme::Http,
            host: "127.0.0.1".to_owned(),
            port,
        };
        let configure = |ports: &[u16]| {
            let endpoints: Vec<_> = ports.iter().map(|port| endpoint(*port)).collect();
            let addresses = &backend.shared.addresses;
            addresses.configure(&endpoints, Ejection::default(), false);
        };
        let cores = [0, 1].map(|core| {
            let connections =
                Connections::new(Share { core, cores: 2 }, SharedHost::default(), None);
            Endpoints::new(backend.shared.clone(), connections)
        });
        let ports = |core: &Endpoints| -> Vec<u16> {
            let keys = (0..600_u32).map(|client| ShedKey::of(&client.to_be_bytes()));
            let pools = keys.map(|key| core.pick_for(key, |_| true).expect("a pool"));
            pools.map(|pool| pool.endpoint().port).collect()
        };
        configure(&[1, 2, 3]);
        let before = ports(&cores[0]);
        assert_eq!(before, ports(&cores[1]), "at every core the same");
        for port in [1, 2, 3] {
            let has = before.iter().filter(|other| **other == port).count();
            assert!((120..280).contains(&has), "{port}: {has} of 600");
        }
        configure(&[1, 3]);
        let after = ports(&cores[0]);
        for (before, after) in before.iter().zip(&after) {
            assert!(before == after || *before == 2);
        }
    }

    #[tokio::test]
    async fn a_pool_is_replaced_when_dns_removes_an_address_that_it_fell_back_to() {
        let name = BackendName::parse("pay/r").expect("a name");
        let backend = Backend::new(name, BackendIndex(0), 1, Arc::default(), Mark::default());
        let addresses = &backend.shared.addresses;
        let endpoint = Endpoint {
            scheme: Scheme::Http,
            host: "pay.test".to_owned(),
            port: 80,
        };
        addresses.configure(std::slice::from_ref(&endpoint), Ejection::default(), false);
        let share = Share { core: 0, cores: 1 };
        let connections = Connections::new(share, SharedHost::default(), None);
        let core = Endpoints::new(backend.shared.clone(), connections);
        let first_pool_among = |count: u8| {
            let listed = (1..=count).map(|last| ([127, 0, 0, last], 80).into());
            addresses.confirm(&endpoint, listed.collect(), clock::instant());
            core.refresh();
            core.view.borrow().pools[0].clone()
        };
        let pool = first_pool_among(3);
        pool.note_reached(addresses.targets()[1].clone());
        assert!(Rc::ptr_eq(&pool, &first_pool_among(2)));
        assert!(!Rc::ptr_eq(&pool, &first_pool_among(1)));
    }

    #[tokio::test]
    async fn requests_are_balanced_by_those_of_all_cores_and_tunnels_by_tunnels() {
        let name = BackendName::parse("pay/r").expect("a name");
        let backend = Backend::new(name, BackendIndex(0), 2, Arc::default(), Mark::default());
        let endpoints = [1, 2].map(|port| Endpoint {
            scheme: Scheme::Http,
            host: "127.0.0.1".to_owned(),
            port,
        });
        let addresses = &backend.shared.addresses;
        addresses.configure(&endpoints, Ejection::default(), false);
        let [one, other] = [0, 1].map(|core| {
            let connections =
                Connections::new(Share { core, cores: 2 }, SharedHost::default(), None);
            Endpoints::new(backend.shared.clone(), connections)
        });
        let ports =
            |work| [0, 1].map(|roll| other.pick(work, roll).expect("a pool").endpoint().port);
        let [first, second] = [0, 1].map(|roll| one.pick(Work::Requests, roll).expect("a pool"));
        let _tunnels = [first.enter_tunnel(), first.enter_tunnel()];
        assert_eq!(
            (ports(Work::Requests), ports(Work::Tunnels)),
            ([1, 2], [2, 2])
        );
        let _request = second.enter();
        assert_eq!(
            (ports(Work::Requests), ports(Work::Tunnels)),
            ([1, 1], [2, 2])
        );
    }

    #[test]
    fn all_cores_together_have_what_is_allowed() {
        for (all, cores) in [(1024, 2), (10, 3), (7, 4), (1, 1)] {
            let parts = (0..cores).map(|core| Share { core, cores }.of(all));
            assert_eq!(parts.sum::<u32>(), all);
        }
        let starved = Share { core: 3, cores: 4 };
        assert_eq!(starved.of(2), 1, "each has one");
    }
}
