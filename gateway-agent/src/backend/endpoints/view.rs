//! Keeps one core's list of connection pools in step with the backend's addresses, health checks
//! and ejections, so that picking an endpoint needs no lock.

use std::{rc::Rc, sync::Arc, time::Instant};

use agent_core::{
    addresses::{TargetAddress, Trial},
    clock,
};
use fleet_rules::endpoints::choice::Usable;

use super::Endpoints;
use crate::backend::pool::Pool;

/// A cached view of the backend's endpoints, rebuilt when they change.
#[derive(Debug, Default)]
pub(super) struct View {
    /// The value that the change counter of the backend's address list had when this cached view
    /// was built. If the counter now differs, the view must be rebuilt. `None` if the view has not
    /// been built yet.
    pub(super) seen: Option<u64>,
    /// The time at which the next ejected (temporarily excluded) endpoint returns to service, so
    /// that this view must be rebuilt.
    until: Option<Instant>,
    /// One connection pool per endpoint address.
    pub(super) pools: Vec<Rc<Pool>>,
    /// The connection pools of addresses that DNS no longer returns, each with the time at which
    /// its address disappeared. Their connections are kept for a while, because the
    /// addresses may come back.
    pub(super) resting: Vec<(Rc<Pool>, Instant)>,
    /// The indexes of the `pools` that may receive requests.
    pub(super) usable: Vec<usize>,
    /// The ejected endpoints that the control plane has asked this agent to test.
    trials: Vec<(Rc<Pool>, Arc<Trial>)>,
    /// The endpoints that fail their health checks while another passes. They get no request, not even
    /// a retry, because an operator may have taken them out on purpose.
    pub(super) barred: Vec<Rc<Pool>>,
}

impl View {
    #[inline]
    pub(super) fn take_trial(
        &self,
        is_repeatable: bool,
        accepts: impl Fn(&Pool) -> bool,
    ) -> Option<Rc<Pool>> {
        let (pool, _) = self.trials.iter().find(|(pool, trial)| {
            trial.is_open_to(is_repeatable, clock::instant()) && accepts(pool) && trial.take()
        })?;
        Some(pool.clone())
    }
}

impl Endpoints {
    /// Rebuilds the cached list of connection pools and usable endpoints if the backend's endpoints
    /// have changed. When nothing has changed, this costs only one read of a change counter.
    pub(super) fn refresh(&self) {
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
        let now = clock::instant();
        // A resting pool keeps its time, or frequent changes would keep it forever.
        let mut known = Vec::from_iter(view.pools.drain(..).map(|pool| (pool, now)));
        known.append(&mut view.resting);
        let pool = |target: &Arc<TargetAddress>| {
            let fits = |pool: &&Rc<Pool>| pool.is_of(target) && !pool.has_unlisted_substitute();
            let known = known.iter().map(|(pool, _)| pool).find(fits).cloned();
            known.unwrap_or_else(|| self.pool(target))
        };
        view.pools = targets.iter().map(pool).collect();
        let kept = |old: &Rc<Pool>| view.pools.iter().any(|pool| Rc::ptr_eq(old, pool));
        for (old, since) in known.into_iter().filter(|(old, _)| !kept(old)) {
            if old.target().may_return() {
                view.resting.push((old, since));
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
        view.barred.clear();
        let has_healthy = (view.pools.iter()).any(|pool| addresses.is_healthy(pool.target()));
        for (at, pool) in view.pools.iter().enumerate() {
            let target = pool.target();
            if has_healthy && !addresses.is_healthy(target) && !view.usable.contains(&at) {
                view.barred.push(pool.clone());
            }
            let until = addresses.returns_until(target);
            pool.returns_until
                .set(addresses.since_start(until.unwrap_or(now)));
            let trial = addresses.trial(target);
            view.trials.extend(trial.map(|trial| (pool.clone(), trial)));
        }
    }
}
