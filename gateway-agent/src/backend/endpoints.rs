//! Holds one core's connection pools for a backend's endpoints, and picks an endpoint for each
//! request. The pools survive configuration changes and follow changes in DNS.

mod view;

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use agent_core::{
    addresses::{REMEMBERED, Work},
    admit::backend::SharedState,
    clock,
};
use fleet_rules::{
    endpoints::{choice, resets},
    rules::{Exception, Mechanism},
    shed::ShedKey,
};

use self::view::View;
use crate::backend::{
    connections::Connections,
    pinned::Tie,
    pool::{Pool, Search, Wanted},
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

    /// Returns the usable endpoint that is waiting for a probe, if `accepts` agrees.
    pub(crate) fn pick_probe(&self, accepts: impl Fn(&Pool) -> bool) -> Option<Rc<Pool>> {
        let key = self.shared.addresses.take_probe()?;
        let view = self.view.borrow();
        let mut usable = view.usable.iter().map(|at| &view.pools[*at]);
        usable
            .find(|pool| pool.target().salt().bits() == key && accepts(pool))
            .cloned()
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
        let is_own = |pool: &&Rc<Pool>| pool.has_own(tie) && !is_among(pool, &view.barred);
        view.pools.iter().find(is_own).cloned()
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
        // Only a client that belongs to an endpoint may test it.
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
        let trial = view.take_trial(false, is_own);
        let pool = trial.or_else(usual)?;
        pool.picked_for(key);
        Some(pool)
    }

    /// Picks an endpoint for a retry, in this order of preference:
    ///
    /// 1. A usable endpoint that is not in `tried`.
    /// 2. An untried endpoint that was ejected from load balancing for failing, because it may have
    ///    recovered.
    /// 3. An endpoint that has already been tried.
    ///
    /// An unhealthy endpoint is picked only if none is healthy.
    pub(crate) fn pick_other(&self, roll: u64, tried: &[Rc<Pool>]) -> Option<Rc<Pool>> {
        self.refresh();
        let view = self.view.borrow();
        let is_out = |pool: &Rc<Pool>| is_among(pool, tried) || is_among(pool, &view.barred);
        let other = choice::untried(&view.pools, &view.usable, is_out, roll).cloned();
        drop(view);
        other.or_else(|| self.pick(Work::Requests, roll))
    }

    /// Picks a usable endpoint that is not in `tried` and is not repeatedly rejecting requests.
    /// Returns `None` if no endpoint qualifies, because more attempts would only add load to
    /// overloaded endpoints.
    pub(crate) fn pick_serving(&self, roll: u64, tried: &[Rc<Pool>]) -> Option<Rc<Pool>> {
        self.refresh();
        let view = self.view.borrow();
        let is_out = |pool: &Rc<Pool>| {
            is_among(pool, tried) || (pool.keeps_refusing() && Exception::KeepsRejecting.decides())
        };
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
        !view.usable.is_empty()
            && view.usable.iter().all(refuses)
            && Exception::KeepsRejecting.decides()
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
        resets::keep_breaking(usable, now) && Mechanism::AvoidResets.decides()
    }

    /// Returns whether a connection has recently broken at a usable endpoint that is not in `tried`.
    pub(crate) fn break_elsewhere(&self, tried: &[Rc<Pool>]) -> bool {
        self.refresh();
        let view = self.view.borrow();
        let mut usable = view.usable.iter().map(|at| &view.pools[*at]);
        usable.any(|pool| !is_among(pool, tried) && pool.balance().resets().is_recent())
    }

    /// Returns whether the backend has several endpoints. Unhealthy ones count, because they may recover
    /// while a request waits.
    pub(crate) fn has_several(&self) -> bool {
        self.refresh();
        self.view.borrow().pools.len() > 1
    }

    /// Returns whether the backend has an endpoint for a retry that is not in `tried`. If `usable` is
    /// set, ejected endpoints do not count.
    pub(crate) fn has_other(&self, tried: &[Rc<Pool>], usable: bool) -> bool {
        self.refresh();
        let view = self.view.borrow();
        let untried = |pool: &Rc<Pool>| !is_among(pool, tried) && !is_among(pool, &view.barred);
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
        self.connections.evict_one(&self.search, Wanted::Slot, ours)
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

    /// Returns the connection pools of the backend's endpoints.
    pub(crate) fn pools(&self) -> Vec<Rc<Pool>> {
        self.refresh();
        self.view.borrow().pools.to_vec()
    }

    /// Returns whether a tunnel leads to an ejected or unhealthy endpoint.
    pub(crate) fn has_doubtful_tunnels(&self) -> bool {
        self.view
            .borrow()
            .pools
            .iter()
            .any(|pool| pool.has_doubtful_tunnels())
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
}

fn is_among(pool: &Rc<Pool>, pools: &[Rc<Pool>]) -> bool {
    pools.iter().any(|other| Rc::ptr_eq(pool, other))
}

#[cfg(test)]
mod tests;
